"""When a node runs the garbage collector to free closed connections."""

import gc
import itertools
import weakref
from collections.abc import Iterator

import pytest

from kvorum_server.node.cycle_collector import CONNECTIONS_MIN, CycleCollector


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def manual_collection() -> Iterator[None]:
    """Disable automatic collections."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(("seconds", "interval"), [(0.001, CONNECTIONS_MIN), (0.1, 400)])
def test_collections_are_rarer_if_they_take_longer(seconds: float, interval: int) -> None:
    collector = CycleCollector(itertools.count(step=seconds).__next__)
    for due_at in (CONNECTIONS_MIN, CONNECTIONS_MIN + interval):
        connection = Cycle()
        gc.collect()  # A long-lived connection is in the oldest generation.
        closed = weakref.ref(connection)
        del connection
        collector.collect_if_due(due_at - 1)
        assert closed() is not None
        collector.collect_if_due(due_at)
        assert closed() is None
