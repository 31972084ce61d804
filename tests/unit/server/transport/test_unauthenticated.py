"""Eviction of unauthenticated connections at the count, memory and file limits."""

import pytest

from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnection,
    UnauthenticatedConnections,
)


class Crowd:
    """Named unauthenticated connections in a tracker with small limits."""

    def __init__(self, *, files_max: int = 100, count_max: int = 4, bytes_max: int = 100):
        self.books = UnauthenticatedConnections(
            files_max=files_max, count_max=count_max, bytes_max=bytes_max
        )
        self.people: dict[str, UnauthenticatedConnection] = {}

    def enter(self, name: str, network: str) -> list[str]:
        """Add a connection and return the names of those evicted."""
        self.people[name] = UnauthenticatedConnection(network, lambda: None)
        return self.names(self.books.enter(self.people[name]))

    def names(self, leaving: list[UnauthenticatedConnection]) -> list[str]:
        return [name for name, one in self.people.items() if one in leaving]


def test_oldest_connection_of_busiest_source_is_evicted() -> None:
    crowd = Crowd()
    crowd.enter("quiet", "10.0.0.1")
    for number in range(3):
        assert crowd.enter(f"flood {number}", "10.0.0.2") == []
    assert crowd.enter("new", "10.0.0.3") == ["flood 0"]
    assert crowd.enter("flood 3", "10.0.0.2") == ["flood 1"]
    assert crowd.books.count == 4


def test_authenticated_connection_does_not_count_toward_limit() -> None:
    crowd = Crowd()
    for number in range(4):
        crowd.enter(str(number), "10.0.0.1")
        crowd.books.settle(crowd.people[str(number)])
        crowd.books.settle(crowd.people[str(number)])
    assert crowd.enter("new", "10.0.0.1") == []
    assert (crowd.books.count, crowd.books.files) == (1, 5)
    for one in crowd.people.values():
        crowd.books.leave(one)
        crowd.books.leave(one)
    assert (crowd.books.count, crowd.books.files, crowd.books.buffered_bytes) == (0, 0, 0)


def test_largest_buffer_is_evicted_at_memory_limit() -> None:
    crowd = Crowd()
    for name, network in (("small", "10.0.0.1"), ("large", "10.0.0.1"), ("other", "10.0.0.2")):
        crowd.enter(name, network)
    assert crowd.books.buffer(crowd.people["large"], 60) == []
    assert crowd.books.buffer(crowd.people["other"], 40) == []
    assert crowd.names(crowd.books.buffer(crowd.people["small"], 1)) == ["large"]
    assert crowd.books.buffered_bytes == 41
    crowd.books.settle(crowd.people["other"])
    assert crowd.books.buffer(crowd.people["other"], 1000) == [], "the connection is authenticated"


@pytest.mark.parametrize("known", [3, 4])
def test_file_limit_is_enforced(known: int) -> None:
    """Authenticated connections may use all files; new connections are then dropped."""
    crowd = Crowd(files_max=4)
    for number in range(known):
        crowd.enter(str(number), "10.0.0.1")
        crowd.books.settle(crowd.people[str(number)])
    assert crowd.enter("new", "10.0.0.2") == ["new"] * (known == 4)
    assert crowd.books.files == 4


def test_clients_beyond_the_reserve_of_files_are_dropped_for_a_newcomer() -> None:
    crowd = Crowd(files_max=8)
    for number in range(8):
        assert crowd.enter(f"client {number}", "10.0.0.2") == []
        if crowd.books.may_settle(client := crowd.people[f"client {number}"]):
            crowd.books.settle(client)
    assert crowd.enter("probe", "10.0.0.1") == ["client 6"]
    assert not crowd.books.may_settle(crowd.people["client 7"])
    crowd.books.leave(crowd.people["client 0"])
    assert crowd.books.may_settle(crowd.people["client 7"])
