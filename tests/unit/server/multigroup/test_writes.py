"""Actions that wait for a write are released in order, and only once it is durable."""

from kvorum_server.multigroup.writes import Writes
from kvorum_server.replica.outbox import Outbox, SendAfterSync
from kvorum_server.storage.record import ReplicaRetired


def outbox(*, records: int, held: int) -> Outbox:
    """Return an outbox with `records` log records. Unless `held` is 0, it also has one batch of
    messages that waits for the disk sync, with `held` as its Raft term.
    """
    result = Outbox()
    result.records = [ReplicaRetired(1, number + 1) for number in range(records)]
    result.held = [SendAfterSync(1, 1, held, (0, 0), [])] if held else []
    return result


def test_writes_are_numbered_and_confirmed_in_order() -> None:
    writes = Writes()
    assert not writes
    numbers = []
    for turn in (1, 2, 3):
        write = writes.begin(outbox(records=turn, held=turn))
        assert write is not None
        assert len(write.records) == turn
        numbers.append(write.number)
    assert numbers == [1, 2, 3]
    writes.check_invariants()
    assert [done.held[0].term for done in writes.confirm(2)] == [1, 2]
    assert writes, "the third write is in flight"
    assert list(writes.confirm(2)) == []
    assert [done.number for done in writes.confirm(3)] == [3]
    assert not writes


def test_turn_without_records_waits_for_newest_write() -> None:
    writes = Writes()
    writes.begin(outbox(records=1, held=1))
    writes.begin(outbox(records=1, held=2))
    done_later: list[str] = []
    turn = outbox(records=0, held=3)
    turn.when_durable = [lambda: done_later.append("dropped")]
    assert writes.begin(turn) is None
    first, second = writes.confirm(2)
    assert [held.term for held in first.held] == [1]
    assert [held.term for held in second.held] == [2, 3]
    for action in second.then:
        action()
    assert done_later == ["dropped"]


def test_a_turn_with_nothing_to_write_makes_no_write() -> None:
    writes = Writes()
    assert writes.begin(Outbox()) is None
    assert not writes
