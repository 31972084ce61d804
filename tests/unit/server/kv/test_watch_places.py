"""Tests for the progress that is reported to a connection with several watches.

A watch's *position* is the revision and index of its next event. The connection is sent the lowest
position among its watches.
"""

import pytest

from kvorum_server.kv.watches.changes import Position
from kvorum_server.kv.watches.watch import GroupWatch, WatchFilter, WatchGroup
from kvorum_server.multigroup.watch_manager import ConnectionWatches
from tests.unit.server.multigroup.manager_setup import GROUP

END: Position = (20, 0)


def watch(number: int, position: Position, *, parked: bool = False) -> GroupWatch:
    """Return a watch of one key at `position`."""
    return GroupWatch(
        connection=1,
        number=number,
        watch_filter=WatchFilter(b"k", b""),
        position=position if parked else (2, 0),
        watch_group=None if parked else WatchGroup(position),
    )


@pytest.mark.parametrize(
    ("watches", "position"),
    [
        ([], END),
        ([(GROUP, watch(1, (30, 0)))], END),
        ([(GROUP, watch(1, (20, 0))), (GROUP, watch(2, (7, 3)))], (7, 3)),
        ([(GROUP, watch(1, (20, 0))), (GROUP, watch(2, (5, 0), parked=True))], (5, 0)),
        ([(GROUP, watch(1, (20, 0))), (GROUP + 1, watch(2, (7, 3)))], END),
    ],
    ids=["none", "in the future", "the hindmost", "parked", "another group"],
)
def test_combined_position_is_that_of_slowest_watch(
    watches: list[tuple[int, GroupWatch]], position: Position
) -> None:
    watcher = ConnectionWatches(
        {watch.number: (group, watch) for group, watch in watches}, newest=9
    )
    assert watcher.reached(GROUP, END) == (position, 9)
