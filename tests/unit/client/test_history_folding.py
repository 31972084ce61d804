"""The pauses at which the history ends a bulk change."""

import pytest

from kvorum._undo.history import STALL_CHANGES_MAX, Bulk, folded
from kvorum_proto.command_pb2 import Author, HistoryEvent

RANGE_DELETE = Author(range_delete=7)
TRANSACTION = Author(transaction=b"7")


def deletion(key, revision, second, author):
    item = {"key": key, "mod_revision": revision}
    return 1, HistoryEvent(item=item, time_us=int(second * 1e6), author=author)


@pytest.mark.parametrize(
    ("author", "pause", "sizes"),
    [
        (RANGE_DELETE, 20, [6000]),
        (TRANSACTION, 20, [6000]),
        (RANGE_DELETE, 61, [3000, 3000]),
        (Author(), 0.4, [6000]),
        (Author(), 0.6, [3000, 3000]),
    ],
)
async def test_only_writes_with_an_id_are_joined_across_a_stall(author, pause, sizes):
    async def changes():
        for revision in range(6000, 0, -1):
            second = 1 + pause if revision > 3000 else 1
            yield deletion(b"app/%d" % revision, revision, second, author)
            if revision == 3001:
                yield deletion(b"other", 1, 1 + pause / 2, Author())

    entries = [entry async for entry in folded(changes())]
    assert [len(entry.keys) for entry in entries if isinstance(entry, Bulk)] == sizes


async def test_first_entry_of_a_busy_prefix_needs_a_bounded_read():
    read = []

    async def changes():
        for revision in range(50_000, 0, -1):
            read.append(revision)
            author = Author(transaction=b"%d" % revision)
            yield deletion(b"key", revision, revision / 1000, author)

    assert (await anext(folded(changes()))).revision == 50_000
    assert len(read) < 2 * STALL_CHANGES_MAX


async def test_bulk_change_does_not_pass_a_newer_change_of_a_small_transaction():
    async def changes():
        yield deletion(b"a", 30, 1, TRANSACTION)
        for revision in range(29, 19, -1):
            yield deletion(b"%d" % revision, revision, 1, RANGE_DELETE)
        yield deletion(b"key", 19, 1, TRANSACTION)
        yield deletion(b"key", 18, 1, RANGE_DELETE)

    _, bulk, *rest = [entry async for entry in folded(changes())]
    assert b"key" not in bulk.keys
    assert [event.revision for event in rest] == [19, 18]
