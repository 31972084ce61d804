"""Creation of replicas by a leader's message, permanent removal, and cleanup."""

import pytest

from kvorum_server.events import Bootstrapped, Received
from kvorum_server.multigroup.replica_registry import ReplicaRegistry
from kvorum_server.replica.outbox import Outbox
from kvorum_server.types import (
    AppendRequest,
    ConsensusMessage,
    Envelope,
    HeartbeatRequest,
    HeartbeatResponse,
    ReplicaRemoved,
    TimeoutNow,
    VoteRequest,
)
from tests.unit.server.multigroup.manager_setup import GROUP, Machine, alone, bootstrap_record, put

LEADER = 22


def newcomer() -> Machine:
    """Return a joined node, whose bootstrap record does not list it."""
    machine = Machine(44)
    machine.turn(Bootstrapped(bootstrap_record([11, LEADER, 33])))
    machine.settle()
    assert not machine.manager.replicas
    return machine


def receive(machine: Machine, target: int, message: ConsensusMessage) -> None:
    machine.turn(Received(LEADER, (Envelope(GROUP, 2, target, message),)))
    machine.settle()


def test_leader_message_creates_empty_learner() -> None:
    machine = newcomer()
    receive(machine, 4, AppendRequest(3, 7, 2, (), 0))
    replica = machine.replica
    assert (replica.replica, replica.consensus.role.value) == (4, "learner")
    assert {target for target, _ in machine.sent} == {LEADER}
    machine.crash()
    machine.start()
    assert machine.replica.replica == 4, "the replica survives a restart"


def test_only_leader_message_creates_replica() -> None:
    machine = newcomer()
    for message in (VoteRequest(9, 9, 9), TimeoutNow(9)):
        receive(machine, 4, message)
    assert not machine.manager.replicas


def test_an_empty_learner_grants_no_vote() -> None:
    machine = newcomer()
    receive(machine, 4, HeartbeatRequest(3, 0))
    machine.sent.clear()
    machine.tick(machine.config.election_ticks_max)
    receive(machine, 4, VoteRequest(9, 9, 9))
    granted = [getattr(envelope.message, "granted", False) for _, envelope in machine.sent]
    assert granted == [False]


def test_higher_replica_id_replaces_lower_one() -> None:
    machine = newcomer()
    receive(machine, 4, HeartbeatRequest(3, 0))
    old_space = machine.replica.space
    receive(machine, 7, HeartbeatRequest(5, 0))
    assert machine.replica.replica == 7
    assert machine.replica.space != old_space
    machine.sent.clear()
    receive(machine, 4, HeartbeatRequest(6, 0))
    assert [envelope.message for _, envelope in machine.sent] == [ReplicaRemoved(4)]
    assert machine.replica.replica == 7


def test_higher_replica_id_from_deposed_leader_keeps_replica() -> None:
    machine = newcomer()
    receive(machine, 4, HeartbeatRequest(3, 0))
    machine.crash()
    machine.start()
    machine.sent.clear()
    receive(machine, 5, HeartbeatRequest(1, 0))
    assert machine.replica.replica == 4
    ((peer, envelope),) = machine.sent
    assert (peer, envelope.source_replica, envelope.target_replica) == (LEADER, 5, 2)
    assert isinstance(envelope.message, HeartbeatResponse)
    assert envelope.message.term == 3, "the response makes the leader step down"
    receive(machine, 5, HeartbeatRequest(3, 0))
    assert machine.replica.replica == 5


def test_removed_replica_stays_removed_after_crash() -> None:
    machine = newcomer()
    receive(machine, 4, HeartbeatRequest(3, 0))
    receive(machine, 4, HeartbeatRequest(3, 0))
    machine.turn(Received(LEADER, (Envelope(GROUP, 2, 4, ReplicaRemoved(4)),)))
    machine.tick()
    assert not machine.manager.replicas
    machine.crash()
    machine.start()
    assert not machine.manager.replicas
    receive(machine, 4, HeartbeatRequest(8, 0))
    assert not machine.manager.replicas


def test_rows_are_deleted_once_replica_removal_is_durable() -> None:
    machine = alone()
    machine.propose(put(b"a"))
    machine.settle()
    space = machine.replica.space
    outbox = Outbox()
    machine.manager._replicas.retire(machine.replica, outbox)
    assert space in machine.engine.spaces(), "the removal is not durable yet"
    for action in outbox.when_durable:
        action()
    assert space not in machine.engine.spaces()


def test_pending_requests_fail_when_replica_is_removed() -> None:
    machine = alone()
    (request,) = machine.propose(put(b"a"))
    outbox = Outbox()
    machine.manager._replicas.retire(machine.replica, outbox)
    (reply,) = outbox.replies.values()
    assert reply.ids == [request]


def test_removed_replica_id_is_never_reused() -> None:
    machine = alone()
    replicas: ReplicaRegistry = machine.manager._replicas
    configuration = machine.replica.applied_configuration
    replicas.retire(machine.replica, Outbox())
    with pytest.raises(AssertionError, match="a removed replica never comes back"):
        replicas.create(GROUP, 1, configuration, Outbox())
