"""Which responses prove that a cluster has returned to old copies of its disks."""

import pytest

from kvorum._core.call import CommandCall, Outcome, QueryCall
from kvorum._core.results import GET, LEASE_KEEP_ALIVE
from kvorum._errors import WrongCluster
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import Replies, ServerFrame
from tests.unit.client.dispatcher_setup import GROUP, SESSION, Setup, done, error_result

SEEN = 10
FOUND = wire.Result(get=wire.GetResult())


def answer_at(setup, request, result, revision):
    replies = Replies(group=GROUP, ids=[request.number], results=[result], revision=revision)
    setup.dispatcher.received(
        setup.links[request.address], ServerFrame(replies=[replies]), setup.now
    )


def require_seen_revision(setup):
    setup.dispatcher.rollbacks.record(GROUP, SEEN)
    setup.dispatcher.rollbacks.apply_to(setup.links.values())


def guarded(**options):
    """Return a connected setup whose later requests must see the revision `SEEN`."""
    setup = Setup(**options)
    setup.get()
    (request,) = setup.connect()
    answer_at(setup, request, FOUND, SEEN)
    require_seen_revision(setup)
    return setup


def read(setup, consistency):
    query = wire.Query(consistency=consistency, get=wire.Get(key=b"k"))
    outcome = Outcome()
    route = setup.dispatcher.route(GROUP)
    setup.dispatcher.submit(QueryCall(route, query, GET, outcome, setup.now + 5, 5))
    (request,) = setup.flush()
    return request, outcome


@pytest.mark.parametrize(
    ("consistency", "revision", "is_rollback"),
    [
        (wire.Query.LINEARIZABLE, SEEN - 1, True),
        (wire.Query.LINEARIZABLE, SEEN, False),
        (wire.Query.STALE, SEEN - 1, False),
        (wire.Query.OPTIMISTIC, SEEN - 1, False),
    ],
)
def test_only_a_linearizable_read_of_a_lower_revision_is_a_rollback(
    consistency, revision, is_rollback
):
    setup = guarded()
    request, outcome = read(setup, consistency)
    answer_at(setup, request, FOUND, revision)
    assert isinstance(outcome.error, WrongCluster) == is_rollback


def test_write_at_a_lower_revision_is_a_rollback_but_opening_its_session_is_not():
    setup = guarded()
    setup.put()
    (opening,) = setup.flush()
    answer_at(setup, opening, SESSION, SEEN - 1)
    assert not setup.dispatcher.rollbacks.error
    (request,) = setup.flush()
    answer_at(setup, request, done(), SEEN - 1)
    assert "went back from revision 10 to 9" in setup.dispatcher.rollbacks.error


def test_renewal_at_a_lower_revision_is_not_a_rollback():
    setup = guarded(sessions=False)
    batch = wire.CommandBatch()
    batch.submissions.add().lease_keep_alive.SetInParent()
    route, outcome = setup.dispatcher.route(GROUP), Outcome()
    setup.dispatcher.submit(CommandCall(route, batch, LEASE_KEEP_ALIVE, outcome, setup.now + 5, 5))
    (request,) = setup.flush()
    renewed = wire.Result(lease_keep_alive=wire.LeaseKeepAliveResult())
    answer_at(setup, request, renewed, SEEN - 1)
    assert (outcome.done(), outcome.error) == (True, None)


def test_rejection_at_a_lower_revision_is_not_a_rollback():
    setup = guarded()
    request, _ = read(setup, wire.Query.LINEARIZABLE)
    answer_at(setup, request, error_result(wire.NOT_LEADER), SEEN - 1)
    assert not setup.dispatcher.rollbacks.error


def test_read_that_was_sent_before_the_revision_was_seen_is_not_a_rollback():
    setup = guarded()
    request, outcome = read(setup, wire.Query.LINEARIZABLE)
    require_seen_revision(setup)
    answer_at(setup, request, FOUND, SEEN - 1)
    assert (outcome.done(), outcome.error) == (True, None)
