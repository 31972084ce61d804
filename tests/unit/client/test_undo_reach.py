"""How far back the history of a cluster reaches."""

from dataclasses import replace

import pytest

from kvorum._undo.reach import undo_since
from tests.unit.cli.sample_status import DATA, NODE


@pytest.mark.parametrize(
    ("partitions", "second"),
    [
        ([(0, 0.0)], None),
        ([(0, 0.0), (0, 20.0), (0, 10.1)], 11),
        ([(5, 10.0), (5, 20.0), (0, 30.0)], 20),
    ],
)
def test_reach_is_limited_only_by_compacted_partitions(partitions, second):
    groups = [replace(DATA, compacted_revision=at, history_since=time) for at, time in partitions]
    expected = second and f"1970-01-01T00:00:{second}+00:00"
    assert undo_since([replace(NODE, groups=tuple(groups))]) == expected
