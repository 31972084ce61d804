"""The query for the changes of a continuous backup."""

import pytest

from kvorum_proto.command_pb2 import FUTURE_REVISION, INVALID_REQUEST, LOCKED, ChangesQuery, Query
from kvorum_server.kv.change_pages import CURSOR
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import CONFIG, OTHER, finish, prepare, puts


@pytest.fixture
def other() -> Harness:
    return Harness(CONFIG, group=OTHER)


def test_position_waits_only_for_earlier_transactions(other):
    other.do(prepare(puts(a="one"), "one"))
    query = Query(changes=ChangesQuery(await_prepared=True))
    query.asked_at = other.read(query).error.log_time
    assert other.read(query).error.code == LOCKED
    assert other.read(Query(changes={})).changes.revision == 1
    other.do(finish("one"))
    other.do(prepare(puts(a="two"), "two"))
    assert other.read(query).changes.revision == 2


@pytest.mark.parametrize(
    ("after", "until", "cursor", "expected"),
    [
        (2, 4, b"", [b"b", b"c"]),
        (2, 4, bytes(CURSOR.size), [b"b", b"c"]),
        (2, 4, b"\xff" * CURSOR.size, []),
        (2, 4, b"x", INVALID_REQUEST),
        (-1, 4, b"", INVALID_REQUEST),
        (2**63 - 1, 4, b"", INVALID_REQUEST),
        (2, 2**63 - 1, b"", FUTURE_REVISION),
    ],
)
def test_changes_stay_within_the_revisions(other, after, until, cursor, expected):
    for key in (b"a", b"b", b"c", b"d"):
        other.put(key, b"")
    query = ChangesQuery(after_revision=after, until_revision=until, cursor=cursor)
    result = other.read(Query(changes=query))
    assert (result.error.code or [one.item.key for one in result.changes.page.changes]) == expected
