"""Client requests to a replica, and the node's internal commands."""

from dataclasses import replace

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import Received, Ticked
from kvorum_server.replica.reads import LOCKED_MS_MAX
from kvorum_server.replica.requests import THIS_NODE
from kvorum_server.types import Envelope, GroupAnswer, GroupCall
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    GROUP,
    Machine,
    alone,
    encoded,
    get,
    put,
    trio,
)

PEER = 99
TRANSACTION = wire.TransactionId(number=b"t" * 16, primary=GROUP + 1, not_after=1 << 40)


def compact() -> wire.Submission:
    return wire.Submission(compact=wire.Compact(revision=1))


def test_internal_commands_are_limited_and_get_no_reply() -> None:
    machine = alone()
    before = machine.replica.applied[0]
    for _ in range(5):
        machine.replica.upkeep.submit(compact())
    effects = machine.turn(Ticked(machine.free_bytes))
    machine.settle()
    assert machine.replica.applied[0] == before + 1
    assert all(reply.connection != THIS_NODE for reply in effects.replies)
    machine.replica.upkeep.submit(compact())
    machine.settle()
    machine.turn(Ticked(machine.free_bytes))
    machine.settle()
    assert machine.replica.applied[0] == before + 2, "a completed command allows the next one"


def test_internal_commands_proceed_while_clients_write() -> None:
    machine = alone()
    machine.propose(put(b"a"))
    machine.replica.upkeep.submit(compact())
    machine.turn(Ticked(machine.free_bytes))
    assert machine.replica.consensus.last[0] == machine.replica.applied[0] + 2


def test_follow_ups_are_batched_under_the_raised_limits() -> None:
    machine = alone(replace(CONFIG, range_keys_max=1))
    for lease in (1, 2):
        machine.propose(wire.Submission(lease_grant={"lease": lease, "ttl_ms": 60_000}))
        for name in (b"a", b"b"):
            machine.propose(wire.Submission(put={"key": name * lease, "lease": lease}))
    machine.tick(2)
    before = machine.replica.applied[0]
    # Under the old limit, each revocation would need a sweep, and so an entry of its own.
    machine.replica.set_limits(replace(CONFIG, range_keys_max=2))
    for lease in (1, 2):
        revoke = wire.Submission(lease_revoke={"lease": lease})
        machine.replica.upkeep.queue_follow_up(b"%d" % lease, revoke, 2, is_urgent=True)
    machine.ask(get(b"a"))  # a tick would restore the limits of the catalog
    machine.settle()
    assert machine.replica.applied[0] == before + 1


def test_deposed_leader_fails_pending_requests() -> None:
    cluster = trio()
    first, second, _ = cluster.machines
    cluster.cut_off = {11}
    (command,) = first.propose(put(b"a"))
    (query,) = first.ask(get(b"a"))
    first.settle()
    cluster.elect(second)
    cluster.cut_off = set()
    second.tick(4)
    cluster.settle()
    assert first.error(command).code == wire.UNCERTAIN
    assert first.error(query).code == wire.NOT_LEADER
    assert first.error(query).leader == "n2:7400"
    first.replica.requests.check_invariants(is_leader=first.is_leader(GROUP))


def test_optimistic_read_is_served_by_leader_without_round() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"a", b"1"))
    cluster.settle()
    query = wire.Query(get=wire.Get(key=b"a"), consistency=wire.Query.OPTIMISTIC)
    (request,) = leader.ask(query)
    assert leader.answers[request].get.item.value == b"1", "no message was delivered"
    (request,) = follower.ask(query)
    assert follower.error(request).code == wire.NOT_LEADER


def test_only_renewals_may_be_urgent() -> None:
    machine = alone()
    renewal = wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=[7]))
    machine.propose(put(b"a"))
    (renewed,) = machine.propose(renewal, urgent=True)
    (refused,) = machine.propose(put(b"b"), urgent=True)
    machine.settle()
    assert list(machine.answers[renewed].lease_keep_alive.ttl_ms) == [0]
    assert machine.error(refused).code == wire.INVALID_REQUEST


def with_lock(machine: Machine) -> Machine:
    """Prepare a transaction of another group that locks one key."""
    part = wire.TransactionPart(writes=[wire.Operation(put=wire.Put(key=b"a", value=b"new"))])
    _, opening = machine.propose(
        put(b"a", b"old"), wire.Submission(session_open=wire.SessionOpen())
    )
    machine.settle()
    session = machine.answers[opening].session_open.session
    prepare = wire.Prepare(transaction=TRANSACTION, part=part)
    machine.propose(wire.Submission(prepare=prepare, session=session, sequence=1))
    machine.settle()
    return machine


def send_finish(machine: Machine, peer: int = PEER) -> None:
    """Deliver the primary's Finish command."""
    finish = wire.Submission(finish=wire.Finish(transaction=TRANSACTION, committed=True))
    call = GroupCall(1, encoded(finish))
    machine.turn(Received(peer, (Envelope(GROUP, 0, 0, call),)))
    machine.settle()


def last_index(machine: Machine) -> int:
    return machine.replica.consensus.last[0]


def test_uncontended_finish_is_batched_with_next_entry() -> None:
    machine = with_lock(alone())
    before = last_index(machine)
    send_finish(machine)
    assert last_index(machine) == before
    (request,) = machine.propose(put(b"a", b"newest"))
    machine.settle()
    assert machine.answers[request].HasField("put"), "the lock is released before the put"
    assert last_index(machine) == before + 1
    answers = [one.message for _, one in machine.sent if isinstance(one.message, GroupAnswer)]
    assert [answer.number for answer in answers] == [1]


def test_finish_is_proposed_by_next_tick() -> None:
    machine = with_lock(alone())
    send_finish(machine)
    assert machine.value(b"a") == b"old"
    machine.tick()
    assert machine.value(b"a") == b"new"


def test_query_waits_for_lock() -> None:
    machine = with_lock(alone())
    (request,) = machine.ask(get(b"a"))
    machine.settle()
    assert request not in machine.answers
    send_finish(machine)
    assert machine.answers[request].get.item.value == b"new"


def test_query_triggers_pending_finish() -> None:
    machine = with_lock(alone())
    send_finish(machine)
    (request,) = machine.ask(get(b"a"))
    machine.settle()
    machine.turn()
    machine.settle()
    assert machine.answers[request].get.item.value == b"new"


def test_query_blocked_by_dead_client_returns_locked() -> None:
    machine = with_lock(alone())
    (request,) = machine.ask(get(b"a"))
    (gone,) = machine.ask(get(b"a"), connection=8)
    machine.replica.reads.forget(8)
    machine.tick(LOCKED_MS_MAX // machine.config.tick_ms + 2)
    assert machine.error(request).code == wire.LOCKED
    assert gone not in machine.answers
    assert machine.replica.reads.waiting == 0


def test_deposed_leader_drops_pending_finish() -> None:
    cluster = trio()
    first, second, _ = cluster.machines
    cluster.cut_off = {11}
    send_finish(first, second.identity)
    assert first.replica.admission.pending_commands == 1
    cluster.elect(second)
    cluster.cut_off = set()
    cluster.tick(4)
    assert not first.is_leader()
    assert first.replica.admission.pending_commands == 0
