"""Graceful shutdown: leadership is transferred and clients get the outcome of their commands."""

from kvorum_proto.command_pb2 import UNAVAILABLE
from kvorum_server.events import PeerDisconnected, Stopping
from tests.unit.server.multigroup.manager_setup import put, trio


def test_stopping_node_transfers_leadership_and_admits_nothing() -> None:
    cluster = trio()
    leader = cluster.machines[0]
    (before,) = leader.propose(put(b"before"))
    leader.turn(Stopping())
    leader.tick(0)
    cluster.settle()
    cluster.tick(2)
    assert not leader.manager.leads
    assert leader.answers[before].HasField("put")
    (after,) = leader.propose(put(b"after"))
    assert leader.error(after).code == UNAVAILABLE
    assert any(machine.is_leader() for machine in cluster.machines)


def test_stopping_leader_waits_for_slow_successor() -> None:
    cluster = trio()
    leader = cluster.machines[0]
    (request,) = leader.propose(put(b"k"))
    leader.turn(Stopping())
    leader.tick(3)
    assert leader.is_leader()
    cluster.settle()
    assert leader.answers[request].HasField("put")
    assert not leader.manager.leads
    assert any(machine.is_leader() for machine in cluster.machines)


def test_stopping_leader_does_not_wait_for_dead_successor() -> None:
    cluster = trio()
    leader, *others = cluster.machines
    leader.turn(Stopping())
    leader.turn(*(PeerDisconnected(other.identity) for other in others))
    leader.tick()
    assert not leader.manager.leads
