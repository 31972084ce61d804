"""The clients of a replica, and the commands that a node has itself."""

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import Received, Ticked
from kvorum_server.replica.reads import LOCKED_MS_MAX
from kvorum_server.replica.requests import NOBODY, Requests
from kvorum_server.types import Envelope, GroupAnswer, GroupCall
from tests.unit.server.multigroup.manager_setup import (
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


def requests(machine: Machine) -> Requests:
    return machine.replica.requests


def compact() -> wire.Submission:
    return wire.Submission(compact=wire.Compact(revision=1))


def test_commands_of_the_node_itself_are_limited_and_nobody_is_answered() -> None:
    machine = alone()
    before = machine.replica.applied[0]
    for _ in range(5):
        requests(machine).submit_own(compact())
    effects = machine.turn(Ticked(machine.free_bytes))
    machine.settle()
    assert machine.replica.applied[0] == before + 1
    assert all(reply.connection != NOBODY for reply in effects.replies)
    requests(machine).submit_own(compact())
    machine.settle()
    machine.turn(Ticked(machine.free_bytes))
    machine.settle()
    assert machine.replica.applied[0] == before + 2, "what is over makes room for the next"


def test_own_commands_go_on_while_clients_keep_the_log_busy() -> None:
    machine = alone()
    machine.propose(put(b"a"))
    requests(machine).submit_own(compact())
    machine.turn(Ticked(machine.free_bytes))
    assert machine.replica.consensus.last[0] == machine.replica.applied[0] + 2


def test_a_leader_that_is_deposed_tells_whom_it_appended_for() -> None:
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
    requests(first).check_invariants(is_leader=first.is_leader(GROUP))


def test_an_optimistic_read_is_the_leaders_and_asks_nobody() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"a", b"1"))
    cluster.settle()
    query = wire.Query(get=wire.Get(key=b"a"), consistency=wire.Query.OPTIMISTIC)
    (request,) = leader.ask(query)
    assert leader.answers[request].get.item.value == b"1", "no message has left"
    (request,) = follower.ask(query)
    assert follower.error(request).code == wire.NOT_LEADER


def test_only_renewals_may_jump_the_line() -> None:
    machine = alone()
    renewal = wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=[7]))
    machine.propose(put(b"a"))
    (renewed,) = machine.propose(renewal, urgent=True)
    (refused,) = machine.propose(put(b"b"), urgent=True)
    machine.settle()
    assert list(machine.answers[renewed].lease_keep_alive.ttl_ms) == [0]
    assert machine.error(refused).code == wire.INVALID_REQUEST


def with_lock(machine: Machine) -> Machine:
    """A transaction of another group is about to write a key."""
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


def tell_to_finish(machine: Machine, peer: int = PEER) -> None:
    """The group that has decided sends word."""
    finish = wire.Submission(finish=wire.Finish(transaction=TRANSACTION, committed=True))
    call = GroupCall(1, encoded(finish))
    machine.turn(Received(peer, (Envelope(GROUP, 0, 0, call),)))
    machine.settle()


def last_index(machine: Machine) -> int:
    return machine.replica.consensus.last[0]


def test_a_transaction_that_nobody_waits_for_ends_with_the_next_entry() -> None:
    machine = with_lock(alone())
    before = last_index(machine)
    tell_to_finish(machine)
    assert last_index(machine) == before
    (request,) = machine.propose(put(b"a", b"newest"))
    machine.settle()
    assert machine.answers[request].HasField("put"), "the lock is gone before the put"
    assert last_index(machine) == before + 1
    answers = [one.message for _, one in machine.sent if isinstance(one.message, GroupAnswer)]
    assert [answer.number for answer in answers] == [1]


def test_it_ends_at_the_next_tick_at_the_latest() -> None:
    machine = with_lock(alone())
    tell_to_finish(machine)
    assert machine.value(b"a") == b"old"
    machine.tick()
    assert machine.value(b"a") == b"new"


def test_a_question_waits_for_the_lock_that_it_has_met() -> None:
    machine = with_lock(alone())
    (request,) = machine.ask(get(b"a"))
    machine.settle()
    assert request not in machine.answers
    tell_to_finish(machine)
    assert machine.answers[request].get.item.value == b"new"


def test_who_asks_after_the_decision_brings_the_end_about() -> None:
    machine = with_lock(alone())
    tell_to_finish(machine)
    (request,) = machine.ask(get(b"a"))
    machine.settle()
    machine.turn()
    machine.settle()
    assert machine.answers[request].get.item.value == b"new"


def test_who_waits_for_a_dead_client_is_told_of_the_lock() -> None:
    machine = with_lock(alone())
    (request,) = machine.ask(get(b"a"))
    (gone,) = machine.ask(get(b"a"), connection=8)
    requests(machine).forget(8)
    machine.tick(LOCKED_MS_MAX // machine.config.tick_ms + 2)
    assert machine.error(request).code == wire.LOCKED
    assert gone not in machine.answers
    assert requests(machine).readers.waiting == 0


def test_a_leader_that_is_deposed_gives_back_what_it_was_to_finish() -> None:
    cluster = trio()
    first, second, _ = cluster.machines
    cluster.cut_off = {11}
    tell_to_finish(first, second.identity)
    assert requests(first).pending_commands == 1
    cluster.elect(second)
    cluster.cut_off = set()
    cluster.tick(4)
    assert not first.is_leader()
    assert requests(first).pending_commands == 0
