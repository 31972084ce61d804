"""Logs of the feature levels 1 to 8, and digests of their results and rows.

Release 0.8.0 runs this module too (see ``write_recorded``), so it imports only what both have.
"""

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random

from kvorum_proto.command_pb2 import CommandBatch, Item, Query, Result, Submission
from kvorum_server.kv.machine import Config, KvMachine  # 0.8.0 defines Config elsewhere
from kvorum_server.kv.rows import SESSION_RESULT, SESSION_ROW
from kvorum_server.kv.versions.timeline import ENTRY_TIME, TIME_TAG
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import PREFIX_BYTES, Table
from kvorum_server.types import Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.old_entries.random_commands import RandomCommands

RECORDED = Path(__file__).with_name("recorded.json")
SEEDS = 100
ENTRIES = 120
MIB = 1 << 20
UNCOUNTED_TEXT = b"\xf8\x7f\x01"
"""Marks a request's error from level 9 on. Release 0.8.0 lacks this constant."""


class Partition:
    """Applies a log with one ``KvMachine``, and collects a digest of each part of the log."""

    def __init__(self, config: Config, group: int = 1) -> None:
        self.overlay = Overlay(MemoryEngine())
        self.arguments = {"space": 1, "overlay": self.overlay, "config": config, "group": group}
        self.machine = KvMachine(**self.arguments)
        self.index = self.stamp = 0
        self.digests: list[str] = []
        self._results_digest = 0

    def run(self, entry: Entry) -> list[bytes]:
        results = self.machine.apply(entry)
        while self.machine.unfinished:
            self.machine.continue_entry()
        return results

    def apply(self, level: int, commands: list[dict], prefix: bytes = b"") -> list[Result]:
        """Apply an entry with `prefix` and `commands`, or a leader's no-op if there are none."""
        self.index += 1
        payload = CommandBatch(submissions=[Submission(**one) for one in commands])
        time = ENTRY_TIME.pack(TIME_TAG, 10**15 + 1000 * self.stamp) if level >= 6 else b""
        kind = EntryKind.COMMANDS if commands else EntryKind.NO_OP
        encoded = time + prefix + payload.SerializeToString() if commands else b""
        results = self.run(Entry(self.index, 1, kind, self.stamp, level, encoded))
        for result in results:
            self._results_digest = zlib.crc32(_without_text(result), self._results_digest)
        return [Result.FromString(result) for result in results]

    def find(self, key: bytes) -> Item:
        self.overlay.flush()
        query = Query(get={"key": key}, consistency=Query.STALE)
        return self.machine.read(query).get.item

    def take_digest(self) -> None:
        self.overlay.flush()
        self.machine.check_invariants()
        rows = 0
        for key, row in self.overlay.scan(b"", b"\xff" * 5):
            rows = zlib.crc32(_comparable(key, row), zlib.crc32(key, rows))
        self.digests.append(f"entry {self.index}: results {self._results_digest:x}, rows {rows:x}")


NewPartition = Callable[..., Partition]


def _without_text(encoded: bytes) -> bytes:
    error = Result.FromString(encoded).error
    return b"error %d %d" % (error.code, error.oldest_revision) if error.code else encoded


def _comparable(key: bytes, row: bytes) -> bytes:
    """Return `row` without the text of errors, and without any size that includes such text."""
    table = key[PREFIX_BYTES - 1]
    if table == Table.REQUEST:
        if len(key) == PREFIX_BYTES:
            return b""
        start = 19 if row.startswith(UNCOUNTED_TEXT, 16) else 16
        return row[:start] + _without_text(row[start:])
    if table != Table.SESSION:
        return row
    kept, rest = row[: SESSION_ROW.size], row[SESSION_ROW.size :]
    for _ in range(SESSION_ROW.unpack(kept)[2]):
        sequence, size = SESSION_RESULT.unpack_from(rest)
        end = SESSION_RESULT.size + size
        kept += b"%d " % sequence + _without_text(rest[SESSION_RESULT.size : end])
        rest = rest[end:]
    return kept + rest


def _levels(seed: int, random: Random) -> Iterator[int]:
    """Yield the level of each entry. The last digit of `seed` is that level, except that 0 means
    rising levels, and 9 levels that also fall.
    """
    digit = seed % 10
    level = digit if 1 <= digit <= 8 else 1
    for _ in range(ENTRIES):
        if digit == 0 and random.random() < 0.07:
            level = min(8, level + 1)
        elif digit == 9 and random.random() < 0.15:
            level = random.randint(1, 8)
        yield level


def random_log(seed: int, new_partition: NewPartition) -> Partition:
    random = Random(seed)
    group = random.choice([1, 2, 1030])
    config = Config(
        range_keys_max=random.choice([2, 3, 5]),
        scan_page_keys_max=random.choice([3, 6]),
        leases_max=random.choice([5, 50]),
        lease_ttl_ms_min=1,
        transactions_max=random.choice([4, 50]),
        transaction_ms_max=500,
        transaction_outcome_retention_ms=100,
        request_id_retention_ms=2000,
    )
    partition = new_partition(config, group)
    commands = RandomCommands(random, group, partition.find)
    for level in _levels(seed, random):
        partition.stamp += random.randrange(40)
        commands.index, commands.stamp = partition.index + 1, partition.stamp
        commands.revision = partition.machine.status().revision
        if commands.chance(0.03):
            results = partition.apply(1, [])
        elif commands.chance(0.12):
            results = partition.apply(
                level, random.choice([commands.burst] * 3 + [commands.taken_ids])()
            )
        else:
            results = partition.apply(level, [commands.any() for _ in range(random.randint(1, 5))])
        opened = [one.session_open.session for one in results if one.HasField("session_open")]
        commands.sessions += opened
        if partition.index % (ENTRIES // 2) == 0:
            partition.take_digest()
    return partition


EVERYTHING = {"key": b"k", "range_end": b"l"}
DELETES = {
    "steps": {"delete_range": EVERYTHING},
    "atomic": {"delete_range": EVERYTHING | {"atomic": True}},
    "expiry": {"lease_expire": {"leases": [1, 2]}},
    "revocations": {"txn": {"success": [{"lease_revoke": {"lease": one}} for one in (1, 2)]}},
    "two ranges": {
        "txn": {
            "success": [
                {"delete_range": {"key": b"k", "range_end": b"k00003", "atomic": True}},
                {"delete_range": {"key": b"k00003", "range_end": b"l", "atomic": True}},
            ]
        }
    },
}


def large_delete(
    config: Config, count: int, size: int, levels: tuple[int, int], delete: dict, new: NewPartition
) -> Partition:
    """Write `count` values of `size` bytes at the first level, and `delete` them at the second."""
    partition = new(config)
    written_at, deleted_at = levels
    partition.apply(written_at, [{"lease_grant": {"lease": one, "ttl_ms": 1}} for one in (1, 2)])
    value = bytes(size)
    puts = [
        {"put": {"key": b"k%05d" % number, "value": value, "lease": 1 + (number >= 3)}}
        for number in range(count)
    ]
    partition.apply(written_at, puts)
    partition.stamp = 10
    partition.apply(deleted_at, [delete])
    partition.take_digest()
    return partition


def long_page(level: int, new: NewPartition) -> Partition:
    """Scan more keys in a txn than level 8 returns."""
    partition = new(Config(scan_page_keys_max=20_000))
    for first in range(0, 11_000, 1000):
        puts = [{"put": {"key": b"k%05d" % number}} for number in range(first, first + 1000)]
        partition.apply(level, puts)
    partition.apply(level, [{"txn": {"success": [{"range": EVERYTHING}]}}])
    partition.take_digest()
    return partition


def _logs() -> Iterator[tuple[str, Callable[[NewPartition], Partition]]]:
    for seed in range(SEEDS):
        yield f"seed {seed}", partial(random_log, seed)
    # The limits in bytes and the longest step are constants, which the random logs do not reach.
    for level in (7, 8):
        yield f"long page at level {level}", partial(long_page, level)
    raised = Config(range_keys_max=2000)
    for name, delete in DELETES.items():
        for levels in [(4, 4), (5, 5), (5, 6), (5, 7)]:
            log = partial(large_delete, Config(), 17, 2 * MIB, levels, delete)
            yield f"{name} of large values at levels {levels}", log
        for levels in [(7, 7), (8, 7)]:
            log = partial(large_delete, raised, 1500, 1, levels, delete)
            yield f"{name} of many keys at levels {levels}", log
    # A sweep has several steps, and the leases have exactly `range_keys_max` keys.
    for name, delete in DELETES.items():
        yield f"{name} in long steps", partial(large_delete, raised, 5000, 1, (7, 7), delete)
        exact = Config(range_keys_max=17)
        log = partial(large_delete, exact, 17, 3 * MIB // 2, (5, 6), delete)
        yield f"{name} of exactly range_keys_max large values", log


LOGS = dict(_logs())
