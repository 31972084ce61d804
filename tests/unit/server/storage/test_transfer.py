"""Snapshot transfers to a lagging follower over an unreliable network."""

import dataclasses
from collections.abc import Callable
from random import Random

import pytest

from kvorum_server.config.options import Config
from kvorum_server.events import Received, Ticked
from kvorum_server.replica.snapshot_stream import (
    BYTES_PER_EXTRA_TICK,
    SnapshotReceiver,
    SnapshotSender,
    chain_checksum,
)
from kvorum_server.replica.snapshot_transfers import CHUNKS_PER_TIMEOUT, SnapshotTransfers
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.record import SnapshotInstalled
from kvorum_server.storage.rows import MetaRow
from kvorum_server.types import (
    Configuration,
    Entry,
    Envelope,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotResponse,
)
from tests.kit.cases import slow_after
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.multigroup.manager_setup import GROUP, Machine, Sent, Trio, put, trio

WINDOW = 2
CONFIG = Config(
    segment_bytes=64 * 1024,
    checkpoint_entries=10,
    log_tail_entries=0,
    log_retention_bytes=0,
    snapshot_chunk_bytes=200,
    snapshot_window=WINDOW,
    snapshot_timeout_ticks=30,
)
FIRST_CHUNK_TICKS = CONFIG.heartbeat_ticks + 1
"""A heartbeat finds the follower that is behind, and the next tick sends the first chunks."""
META = SnapshotMeta(9, 2, 100, Configuration.initial((11, 22, 33)))


def one_fell_behind(*, is_new: bool = False, **options: int) -> tuple[Trio, Machine, Machine]:
    """Return a cluster, its leader and a node that needs a snapshot (a learner if `is_new`)."""
    cluster = trio(dataclasses.replace(CONFIG, **options))  # type: ignore[arg-type]
    leader, _, behind = cluster.machines
    cluster.cut_off = {behind.identity}
    for number in range(30):
        leader.propose(put(b"key %d" % number, b"x" * 50))
        cluster.settle()
    assert leader.replica.consensus.status().first_index > behind.replica.applied[0] + 1
    if is_new:
        all_members = leader.replica.consensus.configuration
        two = dataclasses.replace(all_members, voters=(1, 2), learners=(3,), version=1)
        assert isinstance(leader.replica.reconfigure(two, 0), Entry)
        cluster.settle()
    cluster.cut_off = set()
    return cluster, leader, behind


def caught_up(cluster: Trio, machine: Machine) -> bool:
    for _ in range(600):
        if machine.value(b"key 29") == b"x" * 50:
            return True
        cluster.tick()
    return False


def one_crashed_half_way() -> tuple[Trio, Machine, int]:
    """Crash and restart a node while it receives a snapshot.

    Return the cluster, that node, and the storage key prefix (space) of the partial snapshot.
    """
    cluster, _, behind = one_fell_behind()
    cluster.message_filter = lambda sent: [
        one for one in sent if not isinstance(one[2].message, SnapshotResponse)
    ]
    cluster.tick(FIRST_CHUNK_TICKS)
    behind.engine.flush()
    (space,) = set(behind.engine.spaces()) - spaces_in_use(behind)
    behind.crash()
    behind.start()
    cluster.message_filter = lambda sent: sent
    return cluster, behind, space


def spaces_in_use(machine: Machine) -> set[int]:
    return {replica.space for replica in machine.manager.replicas.values()}


def installed(machine: Machine) -> int:
    return sum(isinstance(record, SnapshotInstalled) for record in machine.log_records)


def chunks(sent: list[Sent]) -> list[SnapshotChunk]:
    return [e.message for _, _, e in sent if isinstance(e.message, SnapshotChunk)]


def is_of_transfer(sent: Sent) -> bool:
    return isinstance(sent[2].message, SnapshotChunk | SnapshotResponse)


def lost(sent: list[Sent], random: Random) -> list[Sent]:
    return [one for one in sent if not is_of_transfer(one) or random.random() < 0.85]


def repeated(sent: list[Sent], random: Random) -> list[Sent]:
    return [one for one in sent for _ in range(1 + random.randrange(2) * is_of_transfer(one))]


def reordered(sent: list[Sent], random: Random) -> list[Sent]:
    return random.sample(sent, len(sent))


def damaged(sent: list[Sent], random: Random) -> list[Sent]:
    """Corrupt the checksum of some chunks."""
    return [
        (machine, target, dataclasses.replace(envelope, message=_damage(message)))
        if isinstance(message := envelope.message, SnapshotChunk) and random.random() < 0.08
        else (machine, target, envelope)
        for machine, target, envelope in sent
    ]


def _damage(chunk: SnapshotChunk) -> SnapshotChunk:
    return dataclasses.replace(chunk, checksum=chunk.checksum ^ 1)


@pytest.mark.parametrize("seed", slow_after(1, range(3)))
@pytest.mark.parametrize("message_filter", [lost, repeated, reordered, damaged])
def test_snapshot_arrives_despite_network_faults(
    message_filter: Callable[[list[Sent], Random], list[Sent]], seed: int
) -> None:
    cluster, _, behind = one_fell_behind()
    random = Random(seed)
    cluster.message_filter = lambda sent: message_filter(sent, random)
    assert caught_up(cluster, behind)
    cluster.message_filter = lambda sent: sent
    cluster.tick(5)
    assert installed(behind) >= 1
    assert set(behind.engine.spaces()) == spaces_in_use(behind), "no rows are left behind"


def test_transfer_respects_window() -> None:
    cluster, _, behind = one_fell_behind()
    numbers: list[int] = []

    def never_acknowledged(sent: list[Sent]) -> list[Sent]:
        numbers.extend(chunk.number for chunk in chunks(sent))
        return [one for one in sent if not isinstance(one[2].message, SnapshotResponse)]

    cluster.message_filter = never_acknowledged
    cluster.tick(20)
    assert set(numbers) == set(range(WINDOW))
    assert installed(behind) == 0


def test_snapshot_to_learner_is_rate_limited() -> None:
    ticks_per_chunk = 5
    bytes_per_second = CONFIG.snapshot_chunk_bytes * 1000 // (CONFIG.tick_ms * ticks_per_chunk)
    cluster, leader, behind = one_fell_behind(
        is_new=True, snapshot_bytes_per_second=bytes_per_second
    )
    sent_bytes: list[int] = []

    def count(sent: list[Sent]) -> list[Sent]:
        sent_bytes.append(sum(len(k) + len(v) for chunk in chunks(sent) for k, v in chunk.rows))
        return sent

    cluster.message_filter = count
    started_at = leader.now
    assert caught_up(cluster, behind)
    assert sum(sent_bytes) > 10 * CONFIG.snapshot_chunk_bytes
    assert max(sent_bytes) < 2 * CONFIG.snapshot_chunk_bytes, "no bursts"
    assert sum(sent_bytes) * 1000 < (leader.now - started_at) * bytes_per_second * 1.2


def test_snapshot_to_voter_is_not_rate_limited() -> None:
    cluster, _, behind = one_fell_behind(snapshot_bytes_per_second=1)
    cluster.tick(8)
    assert installed(behind) == 1


def test_interrupted_transfer_drops_its_rows_and_restarts() -> None:
    cluster, leader, behind = one_fell_behind()
    cluster.message_filter = lambda sent: [
        one for one in sent if not is_of_transfer(one) or isinstance(one[2].message, SnapshotChunk)
    ]
    cluster.tick(FIRST_CHUNK_TICKS)
    receiver = behind.replica.transfers.receiver
    assert receiver is not None
    assert receiver.space in behind.engine.spaces()
    cluster.message_filter = lambda sent: [one for one in sent if not is_of_transfer(one)]
    cluster.tick(CONFIG.snapshot_timeout_ticks + 1)
    assert behind.replica.transfers.receiver is None
    assert set(behind.engine.spaces()) == spaces_in_use(behind)
    cluster.message_filter = lambda sent: sent
    assert caught_up(cluster, behind)
    assert leader.is_leader()


def test_corrupt_chunk_and_tick_in_one_turn_leave_no_rows() -> None:
    cluster, leader, behind = one_fell_behind()
    wire: list[Envelope] = []

    def catch(sent: list[Sent]) -> list[Sent]:
        wire.extend(e for _, _, e in sent if isinstance(e.message, SnapshotChunk))
        return [one for one in sent if not is_of_transfer(one)]

    cluster.message_filter = catch
    cluster.tick(FIRST_CHUNK_TICKS)
    first, second = (envelope for envelope in wire[:2])
    assert isinstance(second.message, SnapshotChunk)
    broken = dataclasses.replace(second, message=_damage(second.message))
    behind.turn(Received(leader.identity, (first, broken)), Ticked(behind.free_bytes))
    assert behind.replica.transfers.receiver is None
    assert set(behind.engine.spaces()) == spaces_in_use(behind)


def test_a_crash_in_the_middle_of_a_transfer_leaves_no_rows() -> None:
    _, behind, space = one_crashed_half_way()
    assert space not in behind.engine.spaces()
    assert set(behind.engine.spaces()) <= spaces_in_use(behind)


def test_space_is_not_reused_while_crash_could_restore_its_rows() -> None:
    """A *space* is the key prefix of a replica's rows. The node deletes a partial snapshot at
    startup, but a crash could undo that deletion, so the next snapshot needs a different space.
    """
    cluster, behind, space = one_crashed_half_way()
    assert caught_up(cluster, behind)
    assert behind.replica.space > space


def test_a_snapshot_is_installed_only_after_a_flush_that_saw_all_its_rows() -> None:
    """A second transfer that ends while the first one's flush runs must wait for its own."""
    _, leader, behind = one_fell_behind()
    behind_replica = behind.replica
    old = SnapshotMeta(20, leader.replica.consensus.term, 1, behind_replica.applied_configuration)
    for transfer, source_chunk in ((1, old), (2, dataclasses.replace(old, index=21))):
        rows = ((b"row", b"%d" % transfer),)
        chunk = SnapshotChunk(
            old.term, transfer, 0, source_chunk, rows, chain_checksum(0, rows), last=True
        )
        receiver = SnapshotReceiver(source=1, chunk=chunk, space=100 + transfer)
        assert receiver.accept(chunk) == rows
        behind_replica.transfers.abandon()
        behind_replica.transfers.receiver = receiver
        behind.turn(Ticked(behind.free_bytes))
    assert len(behind.flushes) == 1
    space = behind_replica.space
    number, _ = behind.flushes[0]
    assert number == 1
    effects = behind.flush()
    assert behind_replica.space == space, "the first flush began before the second snapshot's rows"
    assert effects.append is None
    assert effects.flush == 2


def test_sender_resends_from_receiver_position() -> None:
    engine = MemoryEngine()
    engine.write({space_prefix(3) + b"%d" % number: b"v" * 100 for number in range(10)})
    sender = SnapshotSender(transfer=1, meta=META, view=engine.snapshot(), space=3, config=CONFIG)
    first, second = sender.next_chunk(2), sender.next_chunk(2)
    assert not sender.can_produce
    receiver = SnapshotReceiver(source=1, chunk=first, space=8)
    assert receiver.accept(second) == (), "a gap"
    assert receiver.accept(first) == first.rows
    assert receiver.accept(first) == (), "a repeat"
    assert sender.acknowledge(receiver.next_number)
    assert sender.can_produce
    for _ in range(8):
        sender.tick()
    assert sender.next_chunk(2) == second, "the chunk is resent after a timeout"
    assert sender.acknowledge(1), "a late response does not abort the transfer"
    assert not sender.acknowledge(0), "a restarted receiver aborts the transfer"


def test_chunks_contain_each_row_once_within_size_limit() -> None:
    engine = MemoryEngine()
    rows = {space_prefix(3) + b"%02d" % number: b"v" * 60 for number in range(20)}
    rows[space_prefix(3) + b"07"] = b"v" * 1000
    engine.write({**rows, space_prefix(4) + b"foreign": b""})
    sender = SnapshotSender(transfer=1, meta=META, view=engine.snapshot(), space=3, config=CONFIG)
    found: list[tuple[bytes, bytes]] = []
    while sender.can_produce:
        chunk = sender.next_chunk(1)
        size = sum(len(key) + len(value) for key, value in chunk.rows)
        assert size <= CONFIG.snapshot_chunk_bytes or len(chunk.rows) == 1
        found += chunk.rows
        assert sender.acknowledge(chunk.number + 1)
    assert chunk.last
    assert sender.finished
    assert {space_prefix(3) + key: value for key, value in found} == rows


def test_meta_row_is_written_last() -> None:
    """Otherwise a partial snapshot could look complete after a crash."""
    engine = MemoryEngine()
    meta_row = {MetaRow.key(3): MetaRow(9, 2).encode()}
    rows = {space_prefix(3) + b"\x01%02d" % number: b"v" * 60 for number in range(20)}
    engine.write(rows | meta_row)
    sender = SnapshotSender(transfer=1, meta=META, view=engine.snapshot(), space=3, config=CONFIG)
    chunk = sender.next_chunk(1)
    receiver = SnapshotReceiver(source=1, chunk=chunk, space=8)
    written: dict[bytes, bytes] = {}
    while not chunk.last:
        accepted = receiver.accept(chunk)
        assert accepted
        written.update((space_prefix(3) + key, value) for key, value in accepted)
        assert not written.keys() & meta_row.keys()
        assert sender.acknowledge(receiver.next_number)
        chunk = sender.next_chunk(1)
    written.update((space_prefix(3) + key, value) for key, value in receiver.accept(chunk) or ())
    assert written == rows | meta_row


def test_abandon_without_transfer_does_nothing() -> None:
    machine = trio(CONFIG).machines[0]
    transfers = machine.manager.replicas[GROUP].transfers
    assert isinstance(transfers, SnapshotTransfers)
    transfers.abandon()
    assert transfers.take_abandoned() == []


def test_log_is_kept_for_snapshot_in_flight() -> None:
    cluster, leader, _ = one_fell_behind(log_tail_entries=0)
    cluster.message_filter = lambda sent: [
        one for one in sent if not isinstance(one[2].message, SnapshotResponse)
    ]
    cluster.tick(FIRST_CHUNK_TICKS)
    assert leader.replica.transfers.is_sending
    applied = leader.replica.applied[0]
    for number in range(25):
        leader.propose(put(b"more %d" % number))
        cluster.settle()
    assert leader.replica.log_start <= applied
    cluster.tick(2 * CONFIG.snapshot_timeout_ticks)
    leader.propose(put(b"last"))
    for number in range(25):
        leader.propose(put(b"more %d" % number))
        cluster.settle()
    assert leader.replica.log_start > applied, "a stalled transfer does not retain the log"


def test_entries_compacted_during_transfer_are_sent_from_disk() -> None:
    """Writes outpace the transfer, but one snapshot is still enough."""
    cluster, leader, behind = one_fell_behind(
        is_new=True, log_bytes_max=4096, append_bytes_max=1500, snapshot_bytes_per_second=8000
    )
    for number in range(200):
        leader.propose(put(b"key %d" % (number % 40), b"%d" % number + b"x" * 500))
        cluster.tick()
    cluster.tick(20)
    assert behind.replica.applied == leader.replica.applied
    assert behind.value(b"key 29") == leader.value(b"key 29")
    assert installed(behind) == 1
    cluster.tick(CONFIG.snapshot_timeout_ticks)
    assert set(leader.engine.spaces()) == spaces_in_use(leader), "the temporary rows are deleted"


def test_follower_that_falls_behind_right_after_its_snapshot_needs_no_second_one() -> None:
    cluster, leader, behind = one_fell_behind()
    assert caught_up(cluster, behind)
    cluster.tick(2)
    cluster.cut_off = {behind.identity}
    for number in range(30):
        leader.propose(put(b"more %d" % number))
        cluster.settle()
    assert leader.replica.log_start > behind.replica.applied[0]
    cluster.cut_off = set()
    cluster.tick(20)
    assert behind.replica.applied == leader.replica.applied
    assert installed(behind) == 1


def test_follower_with_slow_engine_receives_snapshot_slowly_without_timeout() -> None:
    cluster, leader, behind = one_fell_behind()
    transfers: set[int] = set()

    def record(sent: list[Sent]) -> list[Sent]:
        transfers.update(chunk.transfer for chunk in chunks(sent))
        return sent

    cluster.message_filter = record
    for _ in range(2 * CONFIG.snapshot_timeout_ticks):
        behind.now += CONFIG.tick_ms
        behind.turn(Ticked(behind.free_bytes, engine_is_behind=True))
        leader.tick()
        cluster.settle()
    receiver = behind.replica.transfers.receiver
    assert receiver is not None
    assert 2 < receiver.next_number <= 2 * CHUNKS_PER_TIMEOUT + 1
    assert caught_up(cluster, behind)
    assert len(transfers) == 1


def test_timeout_grows_with_the_transferred_bytes() -> None:
    engine = MemoryEngine()
    value = bytes(BYTES_PER_EXTRA_TICK)
    engine.write({space_prefix(3) + b"key %d" % number: value for number in range(3)})
    sender = SnapshotSender(transfer=1, meta=META, view=engine.snapshot(), space=3, config=CONFIG)
    first, second = sender.next_chunk(1), sender.next_chunk(1)
    receiver = SnapshotReceiver(source=1, chunk=first, space=8)
    assert receiver.accept(first)
    assert receiver.accept(second)
    assert sender.acknowledge(receiver.next_number)
    timeout = CONFIG.snapshot_timeout_ticks
    expected = [True] * (timeout + 1) + [False]
    assert [sender.tick() for _ in expected] == expected
    assert [receiver.tick(timeout) for _ in expected] == expected
