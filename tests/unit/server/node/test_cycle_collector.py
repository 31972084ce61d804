"""When a node runs the garbage collector to free closed connections."""

import gc
import itertools
import weakref
from collections.abc import Iterator

import pytest

from kvorum_server.node.cycle_collector import UNFREED_MIN, CycleCollector


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def manual_collection() -> Iterator[None]:
    """Disable automatic collections."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(("seconds", "interval"), [(0.001, UNFREED_MIN), (0.1, 800)])
def test_collections_are_rarer_if_they_take_longer(seconds: float, interval: int) -> None:
    collector = CycleCollector(itertools.count(step=seconds).__next__)
    for due_at in (UNFREED_MIN, interval):
        connection = Cycle()
        gc.collect()  # A long-lived connection is in the oldest generation.
        closed = weakref.ref(connection)
        del connection
        unfreed = weakref.WeakSet(Cycle() for _ in range(due_at - 1))
        collector.collect_if_due(unfreed)
        assert closed() is not None
        unfreed.add(Cycle())
        collector.collect_if_due(unfreed)
        assert closed() is None


def test_objects_in_use_start_only_one_collection() -> None:
    collector = CycleCollector(lambda: 0.0)
    in_use = [Cycle() for _ in range(UNFREED_MIN)]
    unfreed = weakref.WeakSet(in_use)
    collector.collect_if_due(unfreed)
    garbage = weakref.ref(Cycle())
    collector.collect_if_due(unfreed)
    assert garbage() is not None
