"""Tests for routing when only some nodes replicate a group, and when the group moves."""

from kvorum._core.call import Outcome, QueryCall
from kvorum._core.directory import LOST_STEPS
from kvorum._core.results import GET
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientFrame, Partition, PartitionTable, ServerHello
from tests.unit.client import client_watch_setup
from tests.unit.client.dispatcher_setup import Request, Setup, error_result

FOUND = wire.Result(get=wire.GetResult())


def setup_with_replicas(*holders: str) -> Setup:
    """Return a setup whose client knows the group's replicas but not its leader."""
    setup = Setup(sessions=False, leader="", holders=holders)
    contact = QueryCall(setup.dispatcher.contact, wire.Query(), GET, Outcome(), setup.now + 1, 1)
    setup.dispatcher.submit(contact)
    setup.flush()
    setup.open(setup.dialled.pop())
    assert contact.promise.done()
    return setup


def next_request(setup: Setup) -> Request:
    """Return the next request, accepting any connection attempts on the way."""
    requests = setup.flush()
    for _ in range(100):
        if requests:
            return requests[0]
        while setup.dialled:
            setup.open(setup.dialled.pop())
        requests = setup.pass_time(0.001)
    raise AssertionError("no request was sent")


def test_first_request_goes_to_preferred_leader() -> None:
    setup = setup_with_replicas("n3:1", "n2:1")
    outcome = setup.get()
    request = next_request(setup)
    assert request.address == "n3:1"
    setup.answer(request, FOUND)
    assert outcome.done()


def test_search_tries_replicas_before_other_nodes() -> None:
    setup = setup_with_replicas("n3:1", "n2:1")
    setup.get(timeout=60)
    queried: list[str] = []
    while len(queried) < LOST_STEPS + 4:
        request = next_request(setup)
        queried.append(request.address)
        setup.answer(request, error_result(wire.NOT_LEADER))
    assert set(queried[:LOST_STEPS]) == {"n2:1", "n3:1"}
    assert "n1:1" in queried[LOST_STEPS:], "the table may be wrong"


def test_moved_group_is_found_through_former_replica_hint() -> None:
    setup = setup_with_replicas("n2:1")
    outcome = setup.get()
    request = next_request(setup)
    setup.answer(request, error_result(wire.WRONG_GROUP, leader="n4:1"))
    assert setup.flush() == []
    assert setup.dialled == ["n4:1"], "a previously unknown address is dialed"
    request = next_request(setup)
    setup.answer(request, FOUND)
    assert outcome.done()


def test_former_replica_is_not_retried() -> None:
    setup = setup_with_replicas("n2:1", "n3:1")
    setup.get()
    setup.answer(next_request(setup), error_result(wire.WRONG_GROUP))
    for _ in range(3):
        request = next_request(setup)
        assert request.address == "n3:1"
        setup.answer(request, error_result(wire.NOT_LEADER))


def test_newest_partition_table_wins() -> None:
    setup = setup_with_replicas("n2:1")
    setup.catalog_index, setup.holders = 7, ("n3:1",)
    setup.send_hello("n1:1")
    setup.catalog_index, setup.holders = 6, ("n2:1",)
    setup.send_hello("n1:1")
    setup.get()
    assert next_request(setup).address == "n3:1"


def test_stale_reads_go_only_to_replicas() -> None:
    setup = setup_with_replicas("n2:1", "n3:1")
    outcome = setup.get(stale=True)
    request = next_request(setup)
    assert request.address == "n2:1"
    setup.answer(request, error_result(wire.TOO_STALE))
    request = next_request(setup)
    assert request.address == "n3:1"
    setup.answer(request, error_result(wire.TOO_STALE))
    request = next_request(setup)
    assert request.address == "n2:1", "n1 is not a replica"
    setup.answer(request, FOUND)
    assert outcome.done()


def test_requests_to_groups_of_one_node_share_a_frame() -> None:
    setup = setup_with_replicas("n1:1")
    for group in range(1, 9):
        query = wire.Query()
        query.get.key = b"k"
        route = setup.dispatcher.route(group)
        route.set_target(setup.links["n1:1"], setup.now, trusted=True)
        setup.dispatcher.submit(QueryCall(route, query, GET, Outcome(), setup.now + 5, 5))
    ((link, data),) = setup.dispatcher.flush(setup.now)
    assert link.address == "n1:1"
    frame = ClientFrame.FromString(data)
    assert [inquiry.group for inquiry in frame.inquiries] == list(range(1, 9))
    numbers = [number for inquiry in frame.inquiries for number in inquiry.ids]
    assert len(set(numbers)) == 8, "request IDs must be unique"


def test_watches_prefer_replicas_of_group() -> None:
    setup = client_watch_setup.Setup()
    held = Partition(group=client_watch_setup.GROUP, replicas=["n3:1"])
    hello = ServerHello(table=PartitionTable(partitions=[held], catalog_index=1))
    setup.dispatcher.directory.learn(hello)
    reader = setup.watch()
    setup.exchange_frames()
    assert setup.carriers(reader) == ["n3:1"], "a replica is preferred over rank order"
    setup.break_stream("n3:1")
    setup.exchange_frames()
    assert setup.carriers(reader) == ["n1:1"], "the table may be outdated"
