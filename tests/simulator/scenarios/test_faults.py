"""Scripted tests for each fault that random runs inject, and for cases that they rarely reach.

Each cluster test ends like a random run: all faults are repaired, all clients are served, the
replicas converge and the checkers pass.
"""

import errno
import random
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2
from kvorum_server.config.options import Config
from kvorum_server.events import Appended, Bootstrapped, Effects, Event, Proposed, Ticked
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.bootstrap import make_bootstrap
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import WalDamage
from kvorum_server.storage.wal import WriteAheadLog
from tests.simulator.options import draw_options, without_faults
from tests.simulator.scenarios.scripted_cluster import CONFIG as STORY_CONFIG
from tests.simulator.scenarios.scripted_cluster import KEYS, ScriptedCluster
from tests.simulator.world.damage import durable_prefixes, flip_log
from tests.simulator.world.disk import Killed, SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND
from tests.simulator.world.world import Ambush

IDENTITY = 77
GROUP = 1
CONFIG = Config(checkpoint_entries=10**6)


class SingleNode:
    """A single-node cluster in which the write of each turn is durable by the next turn."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.engine = SimulatedEngine(random.Random(1))
        self.now = 0
        self.start()

    def start(self) -> None:
        """Start a process from the contents of the disk."""
        self.wal, recovered = WriteAheadLog.open(
            self.disk, segment_bytes=CONFIG.segment_bytes, new_identity=lambda: IDENTITY
        )
        self.manager = ReplicaManager(
            config=CONFIG, engine=self.engine, recovered=recovered, randomness=random.Random(1)
        )
        self.durable: list[Event] = []

    def lose_state(self) -> None:
        """Discard the engine state, as if it was never flushed. The log is kept."""
        self.engine = SimulatedEngine(random.Random(1))

    def turn(self, *events: Event) -> Effects:
        """Run one turn and sync its write."""
        effects = self.manager.turn(self.now, [*self.durable, *events])
        self.durable = []
        if effects.append is not None:
            self.wal.append(effects.append.records)
            self.wal.sync()
            self.durable = [Appended(effects.append.number)]
        self.manager.check_invariants()
        return effects

    def tick_until_it_may_lead(self) -> None:
        """Tick until the node has voted for itself, so that the next turn makes it leader."""
        # The vote is synced to disk here, but the node learns of the sync only in the next turn.
        reasons: list[str | int] = []
        while "pre-vote won" not in reasons:
            self.now += CONFIG.tick_ms
            changes = self.turn(Ticked(2**40)).transitions
            reasons = [change.details["reason"] for change in changes if change.group == GROUP]

    def put(self, value: bytes) -> Proposed:
        """Return the event for a client's put."""
        submission = command_pb2.Submission(put=command_pb2.Put(key=b"key", value=value))
        batch = command_pb2.CommandBatch(submissions=[submission])
        return Proposed(1, GROUP, (1,), batch.SerializeToString())


def test_log_time_after_restart_continues_from_end_of_log() -> None:
    """A restarted node becomes leader and gets a command before it has applied its log."""
    node = SingleNode()
    bootstrap = make_bootstrap(
        cluster_id=b"one",
        members=(("n1", "n1:7400"),),
        identities={"n1": IDENTITY},
        partitions=1,
        replicas=1,
        protocol="raft",
        initial_cluster_hash=b"",
        settings=CONFIG,
    )
    node.turn(Bootstrapped(bootstrap))
    node.tick_until_it_may_lead()
    node.turn()
    assert node.manager.replicas[GROUP].is_leader
    for _ in range(5):
        node.now += 400
        node.turn(node.put(b"before"))
    before = node.manager.replicas[GROUP].machine.status().log_time
    assert before > 0

    node.lose_state()
    node.start()
    assert node.manager.replicas[GROUP].machine.status().log_time == 0
    node.tick_until_it_may_lead()
    node.turn(node.put(b"after"))
    assert node.manager.replicas[GROUP].is_leader
    for _ in range(3):
        node.turn(Ticked(2**40))
    assert node.manager.replicas[GROUP].machine.status().log_time >= before


# --- Links ---


def test_a_clogged_link_delivers_nothing_and_then_everything() -> None:
    scripted = ScriptedCluster()
    leader, follower = scripted.leader, scripted.follower
    network = scripted.cluster.network
    network.clog(leader.number, follower.number)
    scripted.run(100)
    before = scripted.applied(follower)
    scripted.run(1500)
    assert scripted.applied(follower) == before, "a frame passed the clogged link"
    assert network.in_flight(leader.number, follower.number) > 5
    network.unclog(leader.number, follower.number)
    scripted.run(50)
    assert scripted.applied(follower) > before
    assert network.statistics.clogged > 5
    scripted.end()


def test_stream_broken_during_handshake_is_redialled() -> None:
    """The accepting node closes the stream before its handshake reply reaches the dialling node."""
    slow = replace(STORY_CONFIG, tick_ms=200)
    scripted = ScriptedCluster(nodes=3, config=slow, delay_min=100 * MILLISECOND, delay_mean=1)
    one, other = scripted.nodes[:2]
    links, network = scripted.cluster.peer_links, scripted.cluster.network

    def half_open() -> bool:
        return any(
            {link.dialler.node, link.acceptor.node} == {one, other}
            and link.dialler.stream is None
            and link.acceptor.stream is not None
            for link in links._links.values()
        )

    for condition, what in (
        (lambda: scripted.has_logged("peer lost"), "broken stream"),
        (half_open, "hello"),
    ):
        network.split([one.number], [other.number])
        scripted.cluster.links_changed()
        scripted.run(30)
        network.heal()
        scripted.cluster.links_changed()
        scripted.run_until(condition, what)
    network.split([one.number], [other.number])
    scripted.cluster.links_changed()
    scripted.run_until(lambda: not half_open(), "end of the acceptor")
    network.heal()
    scripted.run(5000)
    assert all(
        peer.identity in node.core.peers._streams for node, peer in ((one, other), (other, one))
    )
    scripted.end()


def test_corrupt_bytes_on_wire_only_break_streams() -> None:
    scripted = ScriptedCluster(corruption=0.05)
    scripted.run(3000)
    assert scripted.cluster.faults["streams broken by damaged bytes"] > 20
    assert scripted.cluster.faults["damaged frames dropped"] > 5
    scripted.end()


def test_outbox_overflow_is_recovered_by_retransmission() -> None:
    config = replace(STORY_CONFIG, peer_outbox_bytes_max=1)
    scripted = ScriptedCluster(outbox_frames_max=2, delay_mean=3 * MILLISECOND, config=config)
    scripted.run(3000)
    assert scripted.cluster.faults["writes that wait"] > 20
    scripted.end()


# --- Disks ---


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_disk_error_stops_process_without_losing_acknowledged_data(
    operation: str,
) -> None:
    scripted = ScriptedCluster()
    victim = scripted.leader
    fail_next(victim, operation, OSError(errno.EIO, "input/output error"))
    scripted.run_until(lambda: not victim.alive, "end of the process")
    assert scripted.has_logged(f"cannot {operation} the write-ahead log")
    scripted.run_until(lambda: scripted.has_leader, "new leader")
    scripted.restart(victim)
    scripted.run(500)
    scripted.end()


def fail_next(node: Node, operation: str, outcome: OSError | Killed) -> None:
    """Make the next `operation` on the node's disk raise `outcome`."""

    def interrupt(name: str) -> None:
        if name == operation:
            node.disk.interrupt = lambda _: None
            raise outcome

    node.disk.interrupt = interrupt


def test_append_on_full_disk_is_retried() -> None:
    """Creating the next segment fails without side effects, so the write can be retried."""
    scripted = ScriptedCluster()
    victim = scripted.leader
    full = NoSpaceLeft(errno.ENOSPC, "no space left")
    rejected: list[str] = []

    def interrupt(name: str) -> None:
        if name == "create" and len(rejected) < 20:
            rejected.append(name)
            raise full

    victim.disk.interrupt = interrupt
    scripted.run_until(lambda: len(rejected) == 20, "new segment")
    assert victim.alive
    scripted.end()


def test_a_leader_whose_disk_is_stuck_hands_over() -> None:
    """Heartbeats need no disk, so the followers would never start an election."""
    scripted = ScriptedCluster(config=STORY_CONFIG)
    leader = scripted.leader
    leader.stick_disk(60 * SECOND)
    passed = scripted.run_until(
        lambda: leader not in scripted.leaders() and scripted.has_leader, "other leader"
    )
    longest = scripted.cluster.options.config.election_ticks_max * 15
    assert passed < 5 * longest
    assert scripted.has_logged("the disk is slow")
    scripted.run(500)
    scripted.end()


@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("steps", [0, 1, 2, 3, 5, 8, 13, 21])
@pytest.mark.rotated(after=6)
def test_node_recovers_from_crash_within_a_step(steps: int, power_loss: bool) -> None:
    scripted = ScriptedCluster()
    victim = scripted.leader
    victim.ambush = Ambush(steps, Killed(power_loss=power_loss))
    scripted.run_until(lambda: not victim.alive, "end of the process")
    # Crash the node again during recovery.
    victim.ambush = Ambush(steps // 2, Killed(power_loss=power_loss))
    scripted.restart(victim)
    scripted.run(100)
    if not victim.alive:
        scripted.restart(victim)
    scripted.run(300)
    assert victim.alive
    scripted.end()


# --- Corruption ---


def test_a_bit_that_flips_in_the_log_is_found_at_the_next_start() -> None:
    scripted = ScriptedCluster()
    scripted.run(1000)
    victim = scripted.leader
    assert flip_log(victim.disk, random.Random(1))
    assert victim.is_corrupt
    scripted.crash(victim)
    scripted.restart(victim)
    assert "write-ahead log damaged" in victim.lost
    scripted.run(1000)
    scripted.end()


def test_bit_flip_anywhere_below_claim_is_detected() -> None:
    """Flip a bit in every 101st byte of the part of the log that is recorded as durable.

    The flips hit entries and votes as well as the log's own metadata.
    """
    scripted = ScriptedCluster(nodes=1, operations_max=60)
    scripted.run(1500)
    node = scripted.leader
    for name, used in durable_prefixes(node.disk):
        for offset in range(0, used, 101):
            disk = node.disk.copy(random.Random(1))
            disk.flip(name, offset, offset % 8)
            assert disk.damaged
            with pytest.raises(WalDamage):
                WriteAheadLog.open(disk, segment_bytes=8 * 1024, new_identity=lambda: 1)
    scripted.end()


def test_corrupt_rows_are_detected_on_read_and_rebuilt() -> None:
    scripted = ScriptedCluster()
    scripted.run(2500)
    victim = scripted.follower
    identity, number = victim.identity, victim.number
    victim.engine.corrupt_rows(1000)
    scripted.run_until(lambda: not victim.alive, "end of the process")
    assert scripted.has_logged("block checksum mismatch")
    scripted.restart(victim)
    scripted.run_until(lambda: not victim.is_corrupt, "whole state")
    assert (victim.identity, victim.number, victim.lost) == (identity, number, "")
    scripted.end()


def test_lost_state_files_are_detected_at_startup() -> None:
    scripted = ScriptedCluster()
    scripted.run(2500)
    victim = scripted.follower
    scripted.crash(victim)
    victim.state_is_lost = True
    victim.engine.lose()
    scripted.restart(victim)
    assert scripted.has_logged("but the log records a checkpoint")
    scripted.run_until(lambda: not victim.is_corrupt, "whole state")
    scripted.end()


def test_member_with_empty_disk_is_rejected() -> None:
    scripted = ScriptedCluster()
    scripted.run(500)
    victim = scripted.leader
    scripted.crash(victim, power_loss=True)
    victim.lost = "its disk was lost"
    newcomer = scripted.cluster.add_node(victim.name, scripted.cluster.new_identity())
    scripted.restart(newcomer)
    scripted.run_until(lambda: bool(newcomer.lost), "refusal")
    assert f"does not know the data directory of {victim.name}" in newcomer.lost
    scripted.run(500)
    scripted.end()


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.rotated(after=1)
def test_member_with_outdated_disk_is_rejected(has_restarted: bool) -> None:
    """A node starts from an old copy of its disk, and its peers must detect that.

    With `has_restarted`, they have seen the node restart since the copy was made. Otherwise, they
    know only that its log used to be longer.
    """
    scripted = ScriptedCluster()
    scripted.run(500)
    victim = scripted.follower
    disk, engine = victim.disk.copy(random.Random(1)), victim.engine.copy(random.Random(1))
    scripted.run(2000)
    if has_restarted:
        scripted.crash(victim)
        scripted.restart(victim)
        scripted.run(100)
    scripted.crash(victim, power_loss=True)
    victim.lost = "its disk was replaced by an old copy"
    copy = scripted.cluster.add_node(victim.name, victim.identity, is_copy=True)
    copy.disk, copy.engine = disk, engine
    scripted.restart(copy)
    scripted.run(1000)
    assert scripted.cluster.faults["hellos rejected"] >= 1
    assert scripted.has_logged(
        "old copy" if not has_restarted else "another process runs with the identity"
    )
    scripted.end()


# --- Processes ---


def test_cluster_tolerates_slow_node_and_clock_jumps() -> None:
    scripted = ScriptedCluster()
    scripted.leader.slowness = 150.0
    scripted.run(1000)
    for node in scripted.nodes:
        node.step_clock(5000)
        scripted.run(300)
    assert scripted.has_leader
    scripted.end()


@pytest.mark.parametrize("nodes", [3, 5])
def test_quorum_progresses_alone_and_other_nodes_rejoin(nodes: int) -> None:
    scripted = ScriptedCluster(nodes=nodes, core_first=True)
    scripted.run(500)
    scripted.end()
    assert sum(
        count for fault, count in scripted.cluster.faults.items() if fault.startswith("outside")
    ) == nodes - (nodes // 2 + 1)


# --- Members ---


def test_operator_replaces_lost_node() -> None:
    scripted = ScriptedCluster(change_every=1000 * SECOND)
    scripted.run(1000)
    victim = scripted.leader
    scripted.crash(victim, power_loss=True)
    victim.lost = "its machine was destroyed"
    scripted.end()
    names = {node.name for node in scripted.cluster.holders(KEYS)}
    assert names == {"n1", "n2", "n3"}
    assert victim not in scripted.cluster.holders(KEYS)


def test_cluster_survives_replacement_of_all_initial_members() -> None:
    scripted = ScriptedCluster(change_every=120 * MILLISECOND, operations_max=300)
    first = set(scripted.nodes)
    scripted.run_until(
        lambda: not first & set(scripted.cluster.holders(KEYS)), "end of the first members", 60_000
    )
    scripted.end()
    assert scripted.cluster.faults["operator: replace"] >= 1


def test_removed_node_exits_again_after_restart() -> None:
    scripted = ScriptedCluster(nodes=4)
    scripted.run(300)
    victim = scripted.leader
    operator = scripted.simulation.nemesis.operator
    command = command_pb2.RemoveMember(name=victim.name)
    scripted.run_until(
        lambda: operator.send(command_pb2.Submission(remove_member=command)), "catalog leader"
    )
    scripted.run_until(lambda: not victim.alive, "end of the removed node")
    scripted.run(500)
    victim.lost = ""  # Restart the removed node anyway.
    scripted.restart(victim)
    scripted.run_until(lambda: not victim.alive, "second end")
    assert scripted.has_logged("was removed from the cluster") or victim.was_removed
    scripted.end()


def test_address_of_member_removed_after_repair_routes_to_another_member() -> None:
    scripted = ScriptedCluster(nodes=4)
    scripted.run(300)
    nemesis, endpoints = scripted.simulation.nemesis, scripted.cluster._world.endpoints
    nemesis.stop()
    nemesis.repair()
    victim = scripted.leader
    assert endpoints[victim.address] == victim.number
    command = command_pb2.RemoveMember(name=victim.name)
    scripted.run_until(
        lambda: nemesis.operator.send(command_pb2.Submission(remove_member=command)),
        "catalog leader",
    )
    scripted.run_until(lambda: victim.was_removed, "end of the removed node")
    assert scripted.nodes[endpoints[victim.address] - 1] in scripted.cluster.members
    scripted.end()


def test_without_faults_disables_all_fault_intervals() -> None:
    options = without_faults(draw_options(1))
    assert all(
        getattr(options, name) == 0 for name in type(options).__slots__ if name.endswith("_every")
    )
