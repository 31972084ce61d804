"""The write-ahead log keeps every durable write and discards torn writes."""

import copy
import errno
from pathlib import Path
from random import Random

import pytest

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DiskFailure, WalDamage
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import (
    BootstrapRecord,
    CheckpointTaken,
    ClusterRecovered,
    EntriesAppended,
    EntrySkipped,
    HardStateChanged,
    LogCut,
    NodeIdentity,
    Record,
    ReplicaCreated,
    ReplicaRetired,
    SnapshotInstalled,
    StateLost,
    frame_of,
)
from kvorum_server.storage.segment import encode_write, segment_name
from kvorum_server.storage.wal import REWRITE_DIVISOR, SPARE_SEGMENTS, Recovered, WriteAheadLog
from kvorum_server.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from tests.kit.cases import slow_after
from tests.simulator.checks.log_history import LogHistory
from tests.simulator.world.disk import SimulatedDisk
from tests.unit.server.storage.wal_setup import (
    IDENTITY,
    MEMBERS,
    SEGMENT_BYTES,
    cut,
    entries,
    indexes,
    log_of_one_group,
    opened,
    persisted,
    simulated,
)

# --- Persistence ---


def test_an_empty_directory_gets_an_identity_and_keeps_it() -> None:
    disk = simulated()
    log, first = opened(disk)
    end = log.durable_end
    assert first == Recovered(IDENTITY, 1, None, {}, {}, 0, fresh=True, end=end)
    log.close()
    disk.crash()
    log, second = opened(disk)
    assert second == Recovered(IDENTITY, 2, None, {}, {}, 0, fresh=False, end=end)
    assert log.durable_end > end, "the boot record follows the recovered end"


def test_boot_number_is_durable_before_it_is_returned() -> None:
    disk = simulated()
    for boot in range(1, 6):
        _, recovered = opened(disk)
        assert recovered.boot == boot
        disk.crash()


@pytest.mark.parametrize("kind", ["file", "simulated"])
def test_all_synced_records_are_recovered(kind: str, tmp_path: Path) -> None:
    disk = FileDisk(tmp_path) if kind == "file" else simulated()
    log, _ = opened(disk)
    meta = SnapshotMeta(50, 3, 777, Configuration.initial((2, 3)))
    persisted(
        log,
        BootstrapRecord(b"certificate"),
        ReplicaCreated(1, 1, 5, MEMBERS),
        ReplicaCreated(2, 4, 6, MEMBERS),
        ReplicaCreated(3, 1, 7, MEMBERS),
        entries(1, 9),
        HardStateChanged(1, 1, HardState(2, 3, 8)),
        entries(8, 8, term=2),
        *cut(4),
        SnapshotInstalled(2, 4, 8, meta),
        ReplicaRetired(3, 1),
    )
    log.close()
    _, recovered = opened(disk)
    assert (recovered.bootstrap, recovered.retired) == (b"certificate", {3: 1})
    assert set(recovered.replicas) == {1, 2}
    one, two = recovered.replicas[1], recovered.replicas[2]
    assert (one.log_start, one.log_start_stamp, one.configuration) == ((4, 1), 40, MEMBERS)
    assert one.hard_state == HardState(2, 3, 8)
    assert one.checkpoint_index == 4
    assert [(entry.index, entry.term) for entry in one.entries] == [(5, 1), (6, 1), (7, 1), (8, 2)]
    assert one.entries[-1] == entries(8, 8, term=2).entries[0]
    assert (two.replica, two.space, two.log_start, two.entries) == (4, 8, (50, 3), [])
    assert two.configuration == meta.configuration
    assert (two.hard_state.commit, two.checkpoint_index) == (50, 50)
    if isinstance(disk, FileDisk):
        disk.close()


def test_an_entry_larger_than_a_segment_gets_a_segment_of_its_own() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, entries(1, 1, size=1 << 20), entries(2, 2))
    persisted(log, entries(3, 3))
    assert log.segment_names == (segment_name(2), segment_name(3)), "the first holds no entry"
    disk.crash()
    _, recovered = opened(disk)
    assert [len(entry.payload) for entry in recovered.replicas[1].entries] == [1 << 20, 10, 10]


def test_compaction_removes_segments_and_bounds_disk_usage() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    for index in range(1, 1000):
        persisted(log, entries(index, index, size=300))
        if index % 20 == 0:
            persisted(log, *cut(index - 5))
        assert log.disk_bytes <= 10 * SEGMENT_BYTES
    assert disk.capacity_bytes - disk.free_bytes() == log.disk_bytes
    disk.crash()
    _, recovered = opened(disk)
    assert indexes(recovered) == list(range(976, 1000))


IDLE = tuple(Entry(index, 1, EntryKind.NO_OP, index, 1, b"idle") for index in range(1, 5))


@pytest.mark.parametrize(
    "records",
    [
        (),
        (CheckpointTaken(((2, 2),)), LogCut(2, 1, 2, 1, 2, MEMBERS)),
        (CheckpointTaken(((2, 3),)), LogCut(2, 1, 1, 1, 1, MEMBERS)),
        (CheckpointTaken(((2, 3),)), StateLost(2, 1)),
    ],
    ids=["uncommitted", "cut", "kept for others", "without its state"],
)
def test_uncompacted_group_does_not_pin_old_segments(
    records: tuple[Record, ...],
) -> None:
    """Its remaining entries are rewritten occasionally and recover to the same state."""
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, ReplicaCreated(2, 1, 6, MEMBERS), EntriesAppended(2, 1, IDLE), *records)
    log.close()
    log, before = opened(disk)
    for index in range(1, 200):
        persisted(log, entries(index, index, size=500), *cut(index))
        assert log.disk_bytes <= (REWRITE_DIVISOR + 1 + SPARE_SEGMENTS) * SEGMENT_BYTES
    disk.crash()
    _, recovered = opened(disk)
    assert recovered.replicas[2] == before.replicas[2]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_unreadable_old_entry_can_be_superseded_after_a_sync(is_deleted: bool) -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, ReplicaCreated(2, 1, 6, MEMBERS), EntriesAppended(2, 1, IDLE))
    (name,) = log.segment_names
    disk.flip(name, disk.open(name).read(0, SEGMENT_BYTES).index(b"idle"), 3)
    if is_deleted:
        disk.remove(name)
    large = entries(1, 1, size=REWRITE_DIVISOR * SEGMENT_BYTES)
    persisted(log, large)
    assert log.needs_check
    with pytest.raises(WalDamage):
        opened(copy.deepcopy(disk))

    assert log.begin_check(1) is not None
    assert log.supersede(1, {1: large.entries, 2: IDLE})
    log.sync()
    assert not log.needs_check
    disk.crash()
    _, recovered = opened(disk)
    assert tuple(recovered.replicas[2].entries) == IDLE


def test_overwritten_entry_is_not_copied_in_place_of_its_corrupt_replacement() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, ReplicaCreated(2, 1, 6, MEMBERS), EntriesAppended(2, 1, IDLE))
    for index, payload in ((4, b"replacement"), (5, b"next")):
        entry = Entry(index, 2, EntryKind.NO_OP, index, 1, payload)
        persisted(log, HardStateChanged(2, 1, HardState(2)), EntriesAppended(2, 1, (entry,)))
    (name,) = log.segment_names
    disk.flip(name, disk.open(name).read(0, SEGMENT_BYTES).index(b"replacement"), 3)
    persisted(log, entries(1, 1, size=REWRITE_DIVISOR * SEGMENT_BYTES))
    with pytest.raises(WalDamage):
        opened(copy.deepcopy(disk))
    assert log.needs_check


def test_superseded_entries_keep_no_segment() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, entries(1, 10, size=300))
    before = len(log.segment_names)
    for term in range(2, 12):
        persisted(log, entries(1, 10, term=term, size=300))
    assert len(log.segment_names) <= before + 1
    disk.crash()
    _, recovered = opened(disk)
    assert {entry.term for entry in recovered.replicas[1].entries} == {11}


# --- Crashes ---


@pytest.mark.parametrize("seed", slow_after(15, range(50)))
def test_any_crash_recovers_an_earlier_log_state(seed: int) -> None:
    print(f"seed {seed}: LogHistory({seed}).run(150)")
    history = LogHistory(seed)
    history.run(150)
    history.crash()
    assert history.crashes >= 1


def test_random_histories_cover_crashes_removals_and_moves() -> None:
    history = LogHistory(1)
    history.run(1000)
    assert history.crashes > 10
    assert history.removed_segments > 10
    assert history.moves > 10


def test_write_torn_at_any_byte_is_discarded_entirely() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    start = log.durable_end
    log.append([entries(1, 2), HardStateChanged(1, 1, HardState(1, 1, 1)), entries(3, 3)])
    log.sync()
    name, size = segment_name(start.segment), log.durable_end.offset - start.offset
    for kept in range(size + 1):
        torn = copy.deepcopy(disk)
        torn.open(name).write(start.offset + kept, bytes(size - kept))
        _, recovered = opened(torn)
        whole = kept == size
        assert indexes(recovered) == ([1, 2, 3] if whole else [])
        assert recovered.replicas[1].hard_state.term == int(whole)
        assert (recovered.torn_bytes > 0) == (0 < kept < size)


def test_torn_tail_is_erased() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    position = log.durable_end
    boot_write = encode_write(position, position, [frame_of(NodeIdentity(IDENTITY, 2))])
    lost = CheckpointTaken(((1, 0),))
    log.append([lost])
    assert log.durable_end == position
    log.append([HardStateChanged(1, 1, HardState(9, 9, 0))])
    # The first write is lost, the second is there; the next boot record is as long as the first.
    file = disk.open(segment_name(position.segment))
    file.write(position.offset, bytes(len(boot_write)))
    assert len(boot_write) == len(encode_write(position, position, [frame_of(lost)]))
    log.close()
    log, recovered = opened(disk)
    assert recovered.torn_bytes > 0
    log.close()
    _, recovered = opened(disk)
    assert recovered.replicas[1].hard_state == HardState()
    assert recovered.torn_bytes == 0


def test_a_restart_does_not_trust_a_page_cache_that_a_failed_sync_left() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    log.append([entries(1, 1)])
    disk.fail_next_sync = True
    with pytest.raises(DiskFailure, match="cannot sync the write-ahead log"):
        log.sync()
    log.close()
    log, recovered = opened(disk)
    assert indexes(recovered) == [1]
    persisted(log, entries(2, 2))
    disk.crash()
    _, recovered = opened(disk)
    assert indexes(recovered) == [1, 2]


def test_log_is_unusable_after_failed_sync() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    log.append([entries(1, 1)])
    disk.fail_next_sync = True
    with pytest.raises(DiskFailure):
        log.sync()
    for use in (log.sync, log.claim, lambda: log.append([entries(2, 2)])):
        with pytest.raises(AssertionError, match="after a failure"):
            use()


# --- Claims ---


def test_claims_are_written_once_and_only_for_what_is_durable() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    log.append([entries(1, 1)])
    log.claim()
    log.sync()
    end = log.durable_end
    log.claim()
    assert log.has_unsynced
    log.sync()
    assert log.durable_end == (end.segment, end.offset + 48)
    log.claim()
    assert not log.has_unsynced


# --- A full disk ---


def entries_until_full(log: WriteAheadLog) -> int:
    """Append 1,000-byte entries until the disk is full and return their number."""
    index = 0
    while True:
        try:
            persisted(log, entries(index + 1, index + 1, size=1000))
        except NoSpaceLeft:
            return index
        index += 1


def test_full_disk_rejects_write_and_keeps_reserve() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    disk.capacity_bytes -= disk.free_bytes()
    assert log.reserve_ok
    with pytest.raises(NoSpaceLeft):
        log.append([entries(1, 1, size=2 * SEGMENT_BYTES)])
    log.check_invariants()
    assert not log.has_unsynced
    written = entries_until_full(log)
    assert written >= 3 * SPARE_SEGMENTS
    assert not log.reserve_ok
    log.append([HardStateChanged(1, 1, HardState(1, 1, 1))])
    persisted(log, *cut(written))
    assert log.reserve_ok, "the segments freed by compaction are the new reserve"
    persisted(log, entries(written + 1, written + 1, size=1000))
    disk.crash()
    _, recovered = opened(disk)
    assert indexes(recovered) == [written + 1]


def test_no_space_for_first_segment_leaves_no_files() -> None:
    disk = SimulatedDisk(Random(1), capacity_bytes=SEGMENT_BYTES - 1)
    with pytest.raises(NoSpaceLeft):
        opened(disk)
    assert disk.names() == []


# --- Inconsistent records are never written ---


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (EntriesAppended(1, 2, entries(6, 6).entries), "group 1 has no replica 2"),
        (EntriesAppended(9, 1, entries(6, 6).entries), "group 9 has no replica 1"),
        (entries(7, 7), "entry 7 follows entry 5"),
        (entries(3, 3), "entry 3 would overwrite an entry covered by the checkpoint at entry 3"),
        (HardStateChanged(1, 1, HardState(1, 1, 3)), "the term or commit index decreases"),
        (HardStateChanged(1, 1, HardState(2, 3, 3)), "the vote in term 2 changes from replica 1"),
        (HardStateChanged(1, 1, HardState(3, 3, 1)), "the term or commit index decreases"),
        (CheckpointTaken(((1, 6),)), "group 1 at entry 6 is beyond the last entry 5"),
        (LogCut(1, 1, 4, 1, 1, MEMBERS), "up to entry 4, which is not between"),
        (
            SnapshotInstalled(1, 1, 9, SnapshotMeta(3, 1, 1, MEMBERS)),
            "snapshot at entry 3 is not newer",
        ),
        (ReplicaCreated(1, 2, 9, MEMBERS), "group 1 already has replica 1"),
        (ReplicaCreated(4, 2, 9, MEMBERS), "replica 2 of group 4: it was removed"),
        (ReplicaCreated(5, 1, 5, MEMBERS), "prefix 5 is already used"),
        (BootstrapRecord(b"other"), "another cluster"),
        (NodeIdentity(IDENTITY, 1), "cannot follow start 1"),
    ],
    ids=lambda item: type(item).__name__ if not isinstance(item, str) else item[:20],
)
def test_contradicting_record_asserts(record: Record, reason: str) -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    known: list[Record] = [
        BootstrapRecord(b"certificate"),
        entries(1, 5),
        HardStateChanged(1, 1, HardState(2, 1, 3)),
        CheckpointTaken(((1, 3),)),
        ReplicaRetired(4, 2),
    ]
    persisted(log, *known)
    with pytest.raises(AssertionError, match=reason):
        log.append([record])
    disk.crash()
    _, recovered = opened(disk)
    assert indexes(recovered) == [1, 2, 3, 4, 5]


# --- Operator decisions ---


def test_a_skipped_entry_is_remembered_until_the_log_starts_after_it() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, entries(1, 3))
    persisted(log, EntrySkipped(1, 1, 2, 0xC0FFEE), EntrySkipped(1, 1, 9, 0xBEEF))
    for index in range(4, 12):
        persisted(log, entries(index, index, size=900))
    log.close()
    assert len(log.segment_names) > 2, "the record must be carried across segments"
    log, recovered = opened(disk)
    assert recovered.replicas[1].skipped == {2: 0xC0FFEE, 9: 0xBEEF}
    persisted(log, *cut(5))
    log.close()
    log, recovered = opened(disk)
    assert recovered.replicas[1].skipped == {9: 0xBEEF}
    persisted(log, SnapshotInstalled(1, 1, 6, SnapshotMeta(20, 2, 900, MEMBERS)))
    log.close()
    _, recovered = opened(disk)
    assert recovered.replicas[1].skipped == {}


def test_an_entry_that_a_checkpoint_holds_cannot_be_skipped_any_more() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, entries(1, 3), CheckpointTaken(((1, 2),)))
    with pytest.raises(AssertionError, match="entry 2 cannot be skipped"):
        log.append([EntrySkipped(1, 1, 2, 7)])


def test_only_recovery_replaces_bootstrap_record() -> None:
    disk = simulated()
    log = log_of_one_group(disk)
    with pytest.raises(AssertionError, match="before any bootstrap record"):
        log.append([ClusterRecovered(b"new")])
    disk = simulated()
    log = log_of_one_group(disk)
    persisted(log, BootstrapRecord(b"old"), ClusterRecovered(b"new"))
    log.close()
    _, recovered = opened(disk)
    assert recovered.bootstrap == b"new"


@pytest.mark.parametrize("operation", ["write", "rename", "sync directory"])
def test_segment_creation_is_retried_after_no_space(operation: str) -> None:
    """Copy-on-write file systems can run out of space even after preallocation."""
    disk = simulated()
    log = log_of_one_group(disk)
    failed_operations: list[str] = []

    def inject_failure(name: str) -> None:
        is_new = any(known.endswith(".new") for known in disk.names())
        if name == operation and (is_new or operation != "write") and not failed_operations:
            failed_operations.append(name)
            raise NoSpaceLeft(errno.ENOSPC, "no space left")

    disk.interrupt = inject_failure
    for index in range(1, 200):
        persisted(log, entries(index, index))
    assert failed_operations
    assert log.reserve_ok
    log.close()
    _, recovered = opened(disk)
    assert indexes(recovered)[-1] == 199
