"""Stale reads on replicas that have no leader."""

from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Proposed, Queried, Stopping
from kvorum_server.multigroup.access import STALE_MS_MAX
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    Machine,
    Trio,
    encoded,
    get,
    put,
    trio,
)

ANN, CAT = Identity(1, "ann"), Identity(2, "cat")


def read(machine: Machine, bound_ms: int | None, user: Identity | None = None) -> bytes | int:
    """Return the value of the key "k", or the error code."""
    ids = machine.request()
    query = get(b"k", stale=bound_ms is not None, staleness_ms_max=bound_ms or 0)
    machine.turn(Queried(CLIENT, GROUP, ids, (query,), identity=user))
    result = machine.answers[ids[0]]
    return result.error.code or result.get.item.value


def write(cluster: Trio, command: wire.Submission, group: int = GROUP) -> None:
    leader = cluster.machines[0]
    ids = leader.request()
    leader.turn(Proposed(CLIENT, group, ids, encoded(command), identity=ANN))
    cluster.tick(6 * CONFIG.heartbeat_ticks)
    assert not leader.answers[ids[0]].error.message


@pytest.mark.parametrize("survivor", [0, 1], ids=["leader", "follower"])
def test_replica_without_quorum_serves_reads_within_bound(survivor: int) -> None:
    cluster = trio()
    write(cluster, put(b"k"))
    machine = cluster.machines[survivor]
    isolated_at = machine.now
    for _ in range(3000 // CONFIG.tick_ms):
        machine.tick()
        assert read(machine, 4000) == b"v"
    assert machine.replica.consensus.leader is None
    assert read(machine, machine.now - isolated_at - 1) == wire.TOO_STALE


def test_deposed_leader_measures_staleness_from_start_of_round() -> None:
    cluster = trio()
    write(cluster, put(b"k"))
    leader = cluster.machines[0]
    leader.ask(get(b"k"))
    cluster.deliver()
    leader.now += 5000  # the responses are delayed
    cluster.deliver()
    leader.tick(3 * CONFIG.election_ticks_max)
    assert read(leader, 5000) == wire.TOO_STALE
    assert read(leader, 60_000) == b"v"


@pytest.mark.parametrize("is_graceful", [False, True])
@pytest.mark.parametrize("node", [0, 1], ids=["leader", "follower"])
def test_restarted_replica_without_quorum_does_not_go_back(node, is_graceful):
    cluster = trio(replace(CONFIG, apply_commands_max=1))
    machine = cluster.machines[node]
    for value in (b"1", b"2", b"3"):
        cluster.machines[0].propose(put(b"k", value))
        cluster.settle()
    cluster.tick(2 if is_graceful else CONFIG.election_ticks_min + 2)
    assert read(machine, 0) == b"3"
    if is_graceful:
        machine.turn(Stopping())
        machine.settle()
    machine.crash()
    machine.start()
    (request,) = machine.ask(get(b"k", stale=True))
    while machine.turn().again:
        pass
    assert machine.answers[request].get.item.value == b"3"


@pytest.fixture
def guarded() -> Trio:
    """Return a cluster in which ann has all permissions and cat has none."""
    cluster = trio(replace(CONFIG, tls_certificate="n.pem", tls_key="n.key", tls_ca="ca.pem"))
    cluster.tick(10)
    everything = wire.Grant(key=b"\x01", range_end=b"\x00", read=True, write=True)
    role = wire.ChangeRole(name="admin", granted=[everything], capabilities_granted=["users"])
    for command in (
        wire.Submission(add_role=wire.AddRole(name="admin")),
        wire.Submission(change_role=role),
        wire.Submission(add_user=wire.AddUser(name="ann", roles=["admin"])),
        wire.Submission(add_user=wire.AddUser(name="cat")),
        wire.Submission(set_auth=wire.SetAuth(enabled=True)),
    ):
        write(cluster, command, CATALOG_GROUP)
    write(cluster, put(b"k"))
    return cluster


def test_stale_permissions_authorize_only_stale_reads(guarded: Trio) -> None:
    follower = guarded.machines[1]
    follower.tick((STALE_MS_MAX + 2000) // CONFIG.tick_ms)
    assert read(follower, None, ANN) == wire.UNAVAILABLE
    assert read(follower, 0, ANN) == read(follower, 60_000, ANN) == b"v"
    assert read(follower, 0, CAT) == wire.PERMISSION_DENIED
    assert read(follower, 0) == wire.UNAUTHENTICATED


def test_stale_permissions_do_not_authorize_reads_of_newer_data(guarded: Trio) -> None:
    follower = guarded.machines[1]
    guarded.message_filter = lambda sent: [
        (source, target, envelope)
        for source, target, envelope in sent
        if (target, envelope.group) != (follower.identity, CATALOG_GROUP)
    ]
    guarded.tick((STALE_MS_MAX + 2000) // CONFIG.tick_ms)
    assert read(follower, 0, ANN) == b"v"
    write(guarded, put(b"k", b"new"))
    assert read(follower, 0, ANN) == wire.UNAVAILABLE
