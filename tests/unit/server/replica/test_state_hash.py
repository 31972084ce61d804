"""Tests for the hash with which replicas compare their states.

The hash must not depend on a replica's storage key prefix, or on how many rows are hashed per step.
"""

from random import Random

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.batching import Admitted, Batcher
from kvorum_server.replica.state_hash import StateHasher, row_hash, shared_rows
from kvorum_server.state_machine import HASH_FORMAT
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_prefix
from kvorum_server.types import Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine

CONFIG = Config(compaction_slice_rows=1)


class State:
    """The state machine and rows of one replica."""

    def __init__(self, space: int = 1) -> None:
        self.space = space
        self.engine = MemoryEngine()
        self.overlay = Overlay(self.engine)
        self.machine = KvMachine(space=space, overlay=self.overlay, config=CONFIG, group=1)

    def apply(self, *submissions: wire.Submission) -> None:
        """Apply `submissions` as the next entry."""
        index = self.machine.status().applied_index + 1
        payload = wire.CommandBatch(submissions=submissions).SerializeToString()
        self.machine.apply(Entry(index, 1, EntryKind.COMMANDS, 10 * index, FEATURE_LEVEL, payload))
        self.overlay.flush()

    def collect_garbage(self, slices: int) -> bool:
        """Run `slices` steps of garbage collection and return whether more remains."""
        more = True
        for _ in range(slices):
            more = self.machine.collect_garbage()
        self.overlay.flush()
        return more

    def hash(self, rows_max: int = 1 << 30) -> int:
        """Return the state hash, computed in slices of `rows_max` rows."""
        hasher = StateHasher(index=1, view=self.engine.snapshot(), space=self.space)
        while True:
            found = hasher.advance(rows_max)
            if found is not None:
                return found


def put(key: bytes, value: bytes = b"v") -> wire.Submission:
    return wire.Submission(put=wire.Put(key=key, value=value))


def work(state: State, seed: int) -> None:
    """Apply puts, deletes, sessions and compactions, determined by `seed`."""
    generator = Random(seed)
    state.apply(wire.Submission(session_open=wire.SessionOpen()))
    for _ in range(60):
        key = b"k%d" % generator.randrange(6)
        if generator.random() < 0.2:
            state.apply(wire.Submission(delete=wire.Delete(key=key)))
        else:
            state.apply(put(key, generator.randbytes(3)), put(b"other", b"x"))
        status = state.machine.status()
        if generator.random() < 0.1:
            state.apply(wire.Submission(compact=wire.Compact(revision=status.revision - 3)))


def test_the_hash_does_not_depend_on_slices_or_on_the_number_of_the_space() -> None:
    states = [State(space=1), State(space=9)]
    for state in states:
        work(state, seed=1)
    assert len({state.hash(rows_max) for state in states for rows_max in (1, 2, 7, 1000)}) == 1


@pytest.mark.parametrize("seed", range(5))
def test_hash_is_independent_of_garbage_collection_progress(seed: int) -> None:
    lazy, busy = State(), State()
    for state in (lazy, busy):
        work(state, seed)
    assert lazy.machine.status().compacted_revision > 1
    more = True
    while more:
        more = busy.collect_garbage(slices=1)
        assert busy.hash() == lazy.hash()
    assert dict(busy.engine.scan(b"", b"\xff")) != dict(lazy.engine.scan(b"", b"\xff"))


def test_hash_is_unaffected_by_later_writes() -> None:
    state = State()
    work(state, seed=2)
    expected = state.hash()
    hasher = StateHasher(index=1, view=state.engine.snapshot(), space=1)
    found = None
    while found is None:
        state.apply(put(b"k1", b"later"))
        found = hasher.advance(3)
    assert found == expected != state.hash()


def test_every_shared_row_counts() -> None:
    """Changing, deleting or adding any row that all replicas must have in common changes
    the hash.
    """
    state = State()
    work(state, seed=3)
    while state.collect_garbage(slices=1):
        continue
    expected = state.hash()
    rows = list(shared_rows(state.engine, 1))
    tables = {key[0] for key, _ in rows}
    assert tables == {Table.META, Table.CURRENT, Table.HISTORY, Table.EVENT, Table.SESSION}
    for key, value in rows:
        row_key = space_prefix(1) + key
        damaged = bytes((*value[:-1], value[-1] ^ 1))
        changes: list[bytes | None] = [damaged] if key[0] != Table.META else []
        if key[0] != Table.META:
            changes.append(None)
        for change in changes:
            state.engine.write({row_key: change})
            assert state.hash() != expected, f"row {key!r} as {change!r}"
        state.engine.write({row_key: value})
    state.engine.write({table_prefix(1, Table.CURRENT) + b"ghost\x00\x01": b"v"})
    assert state.hash() != expected


def test_row_hash_depends_on_key_boundary() -> None:
    assert row_hash(b"\x01a", b"bc") != row_hash(b"\x01ab", b"c")


def test_an_empty_group_has_a_hash() -> None:
    assert State().hash() == 0


def test_hash_command_requests_hash_once() -> None:
    state = State()
    state.apply(put(b"a"), wire.Submission(hash_state=wire.HashState(format=HASH_FORMAT)))
    assert state.machine.hash_due
    state.apply(put(b"a"))
    assert not state.machine.hash_due
    state.apply(wire.Submission(hash_state=wire.HashState(format=HASH_FORMAT + 1)))
    assert not state.machine.hash_due, "a hash of another format would look like corruption"


def test_large_rows_of_compacted_history_count_toward_the_slice() -> None:
    state = State()
    prefix = table_prefix(state.space, Table.HISTORY)
    revision_zero = bytes(8)
    state.engine.write({prefix + b"%d" % n + revision_zero: bytes(100 * 1024) for n in range(5)})
    hasher = StateHasher(index=1, view=state.engine.snapshot(), space=state.space)
    assert [hasher.advance(100) for _ in range(6)] == [None] * 5 + [0]


def with_stored_errors(old: bytes = b"", new: bytes = b"") -> State:
    """Return a state whose session and request id store an error, with `old` replaced by `new`."""
    state = State()
    state.apply(wire.Submission(session_open=wire.SessionOpen()))
    rejected = wire.Put(key=b"absent", ignore_value=True)
    state.apply(
        wire.Submission(put=rejected, session=1024, sequence=1),
        wire.Submission(put=rejected, request=wire.RequestId(id=b"id", digest=bytes(16))),
    )
    changed = {
        key: row.replace(old, new) for key, row in state.engine.scan(b"", b"\xff") if old in row
    }
    assert not old or len(changed) == 2
    state.engine.write(changed)
    return state


def test_hash_ignores_the_text_of_errors_but_not_their_codes() -> None:
    original = with_stored_errors().hash()
    assert with_stored_errors(b"does not exist", b"is not present").hash() == original
    codes = (bytes([8, code, 18]) for code in (wire.KEY_NOT_FOUND, wire.LOCKED))
    assert with_stored_errors(*codes).hash() != original


def test_request_for_a_hash_gets_its_own_entry() -> None:
    batcher = Batcher(CONFIG, lambda lease: 0, lambda transaction: 0)
    for command in (put(b"a"), wire.Submission(hash_state={"format": 3}), put(b"b")):
        batcher.add(1, Admitted([command], [1], command.SerializeToString()))
    assert len(batcher.take()) == 3
