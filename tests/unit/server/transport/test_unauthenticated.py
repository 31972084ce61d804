"""Eviction of unauthenticated connections at the count, memory and file limits."""

import pytest

from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnection,
    UnauthenticatedConnections,
)


class TrackerHarness:
    """Named unauthenticated connections in a tracker with small limits."""

    def __init__(self, *, files_max: int = 100, bytes_max: int = 100):
        self.tracker = UnauthenticatedConnections(files_max=files_max, bytes_max=bytes_max)
        self.connections: dict[str, UnauthenticatedConnection] = {}

    def enter(self, name: str, network: str) -> list[str]:
        """Add a connection and return the names of those evicted."""
        self.connections[name] = UnauthenticatedConnection(network, lambda: None)
        return self.names(self.tracker.enter(self.connections[name]))

    def names(self, evicted: list[UnauthenticatedConnection]) -> list[str]:
        return [name for name, one in self.connections.items() if one in evicted]


def test_oldest_connection_of_busiest_source_is_evicted() -> None:
    harness = TrackerHarness(files_max=4)
    harness.enter("quiet", "10.0.0.1")
    for number in range(3):
        assert harness.enter(f"flood {number}", "10.0.0.2") == []
    assert harness.enter("new", "10.0.0.3") == ["flood 0"]
    assert harness.enter("flood 3", "10.0.0.2") == ["flood 1"]
    assert harness.tracker.files == 4


@pytest.mark.parametrize(
    ("has_tls", "clients_max", "kept"), [(False, 1, 8192), (True, 1, 2048), (True, 3000, 3000)]
)
def test_idle_connections_are_limited_by_memory(has_tls: bool, clients_max: int, kept: int) -> None:
    tracker = UnauthenticatedConnections(files_max=1 << 16, clients_max=clients_max)
    for _ in range(kept + 10):
        tracker.enter(connection := UnauthenticatedConnection("10.0.0.1", lambda: None))
        if has_tls:
            tracker.start_tls(connection)
    assert tracker.files == kept


def test_leaving_twice_releases_the_files_once() -> None:
    harness = TrackerHarness(files_max=1000)
    tracker = harness.tracker
    for name in ("authenticated", "unauthenticated"):
        harness.enter(name, "10.0.0.1")
    tracker.mark_authenticated(harness.connections["authenticated"])
    for one in harness.connections.values():
        tracker.leave(one)
        tracker.leave(one)
    assert tracker.files == 0


def test_largest_buffer_is_evicted_at_memory_limit() -> None:
    harness = TrackerHarness()
    for name, network in (("small", "10.0.0.1"), ("large", "10.0.0.1"), ("other", "10.0.0.2")):
        harness.enter(name, network)
    assert harness.tracker.buffer(harness.connections["large"], 60) == []
    assert harness.tracker.buffer(harness.connections["other"], 40) == []
    assert harness.names(harness.tracker.buffer(harness.connections["small"], 1)) == ["large"]
    assert harness.tracker.buffered_bytes == 41
    harness.tracker.mark_authenticated(harness.connections["other"])
    assert harness.tracker.buffer(harness.connections["other"], 1000) == [], (
        "the connection is authenticated"
    )


@pytest.mark.parametrize("known", [3, 4])
def test_file_limit_is_enforced(known: int) -> None:
    """If authenticated connections use all allowed file descriptors, a new connection is
    dropped.
    """
    harness = TrackerHarness(files_max=4)
    for number in range(known):
        harness.enter(str(number), "10.0.0.1")
        harness.tracker.mark_authenticated(harness.connections[str(number)])
    assert harness.enter("new", "10.0.0.2") == ["new"] * (known == 4)
    assert harness.tracker.files == 4


def test_clients_beyond_the_reserve_of_files_are_dropped_for_a_newcomer() -> None:
    harness = TrackerHarness(files_max=8)
    for number in range(8):
        assert harness.enter(f"client {number}", "10.0.0.2") == []
        if harness.tracker.can_admit(client := harness.connections[f"client {number}"]):
            harness.tracker.mark_authenticated(client)
    assert harness.enter("probe", "10.0.0.1") == ["client 6"]
    assert not harness.tracker.can_admit(harness.connections["client 7"])
    harness.tracker.leave(harness.connections["client 0"])
    assert harness.tracker.can_admit(harness.connections["client 7"])
