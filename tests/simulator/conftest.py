"""Fixtures shared by all simulator tests."""

from collections.abc import Iterator

import pytest

from tests.simulator.simulation import OPEN


@pytest.fixture(autouse=True)
def _close_simulations() -> Iterator[None]:
    """Close open simulations, so that garbage collection does not finalize their coroutines."""
    yield
    for simulation in list(OPEN):
        simulation.close()
