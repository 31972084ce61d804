"""The blocking client of the lock tests."""

import pytest

from kvorum import Client


@pytest.fixture
def blocking(cluster):
    with Client(cluster.endpoints, timeout=30) as client:
        yield client
