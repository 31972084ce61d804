"""The lock table against a model: write locks block all access, read locks block writes."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.command_pb2 import (
    Delete,
    Increment,
    KeyRead,
    Operation,
    Put,
    RangeRead,
    TransactionPart,
)
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.lock_table import LockTable, is_in_range
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import TO_THE_END
from tests.kit.memory_engine import MemoryEngine

KEYS = [b"a", b"b", b"c", b"d"]
RANGES = [
    (start, end)
    for start in KEYS
    for end in (b"", *KEYS, TO_THE_END)
    if end <= b"\x00" or start < end
]

keys = st.sampled_from(KEYS)
ranges = st.sampled_from(RANGES)


def writing(key: bytes, kind: int) -> Operation:
    match kind:
        case 0:
            return Operation(put=Put(key=key))
        case 1:
            return Operation(delete=Delete(key=key))
        case _:
            return Operation(increment=Increment(key=key))


@given(
    st.lists(
        st.tuples(st.dictionaries(keys, st.integers(0, 2)), st.lists(keys), st.lists(ranges)),
        max_size=4,
    ),
    st.sets(st.integers(0, 3)),
    keys,
    ranges,
)
def test_lock_table_matches_model(
    parts: list[tuple[dict[bytes, int], list[bytes], list[tuple[bytes, bytes]]]],
    ended: set[int],
    key: bytes,
    around: tuple[bytes, bytes],
) -> None:
    overlay = Overlay(MemoryEngine())
    leases = LeaseTable(1, overlay, Config())
    locks = LockTable(Versions(1, overlay, leases, revision=1, compacted_revision=0))
    written: dict[int, set[bytes]] = {}
    read: dict[int, set[bytes]] = {}
    for number, (writes, reads, scans) in enumerate(parts):
        if any(not locks.may_write(one) for one in writes):
            continue
        part = TransactionPart(
            reads=[KeyRead(key=one) for one in reads],
            scans=[RangeRead(key=start, range_end=end) for start, end in scans],
            writes=[writing(one, kind) for one, kind in writes.items()],
        )
        locks.add(b"%d" % number, part, since=number)
        written[number] = set(writes)
        covered = {one for one in KEYS for scan in scans if is_in_range(one, *scan)}
        read[number] = covered | set(reads)
    for number in ended & set(written):
        locks.remove(b"%d" % number)
        del written[number], read[number]
    writers = set[bytes]().union(*written.values())
    readers = set[bytes]().union(*read.values())
    inside = {one for one in KEYS if is_in_range(one, *around)}
    assert locks.may_read(key) == (key not in writers)
    assert locks.may_write(key) == (key not in writers | readers)
    assert locks.may_read_range(*around) == (not inside & writers)
    for asked_at in range(-1, len(parts)):
        earlier = set[bytes]().union(*(w for n, w in written.items() if n <= asked_at))
        assert locks.may_read(key, asked_at) == (key not in earlier)
    if inside & (writers | readers):
        assert not locks.may_write_range(*around), "a key of the range is locked"
    assert bool(locks.held) == bool(written)
