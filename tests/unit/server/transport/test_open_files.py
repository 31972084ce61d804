"""The division of file descriptors among a node's ports, and the log of rejected connections."""

import pytest

from kvorum_server.config.options import Config
from kvorum_server.transport.open_files import FILES_RESERVED, FileBudget
from kvorum_server.transport.rejections import LOG_INTERVAL_SECONDS, Limit, Rejections
from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnection,
    UnauthenticatedConnections,
)

ALL_PORTS = Config(http_listen="localhost:1", dns_listen="localhost:2", dns_connections_max=10**6)


class Warnings(list[tuple[object, object]]):
    """A fake logger that records the ``limit`` and ``count`` fields of each open-files warning."""

    def warning(self, event: str, /, **details: object) -> None:
        self.append((details["limit"], details["count"]))


@pytest.mark.parametrize("limit", [800, 1024, 4096, 65_536, 1 << 30])
def test_all_ports_together_leave_the_reserve_free(limit: int) -> None:
    budget = FileBudget.of(ALL_PORTS, limit)
    assert min(budget.main, budget.probes, budget.dns) > 0
    assert budget.main + budget.probes + budget.dns <= limit - FILES_RESERVED


@pytest.mark.parametrize("clients", [1024, 2048, 100_000])
def test_limit_that_the_warning_advises_is_sufficient(clients: int) -> None:
    advised = int(FileBudget.of(ALL_PORTS, 1024).warning(clients).split()[-3])
    assert FileBudget.of(ALL_PORTS, advised).warning(clients) == ""


@pytest.mark.parametrize(
    ("files_max", "bytes_max", "limit"),
    [(2, 1000, Limit.OPEN_FILES), (1000, 2, Limit.PENDING_CONNECTIONS)],
)
def test_evictions_are_counted_by_limit(files_max: int, bytes_max: int, limit: Limit) -> None:
    rejections = Rejections()
    tracker = UnauthenticatedConnections(
        files_max=files_max, bytes_max=bytes_max, rejections=rejections
    )
    for _ in range(5):
        tracker.enter(connection := UnauthenticatedConnection("127.0.0.1", lambda: None))
        tracker.buffer(connection, 1)
    assert rejections.counts == {limit: 3}


def test_rejections_are_logged_once_per_interval_and_none_is_omitted() -> None:
    rejections, log = Rejections(), Warnings()
    for now in (0.0, 1.0, 2.0):
        rejections.add(Limit.OPEN_FILES)
        rejections.log_new(log, now)
    rejections.add(Limit.DNS_CONNECTIONS)
    rejections.log_new(log, 3.0)
    assert log == [("open_files", 1), ("dns_connections", 1)]
    rejections.log_new(log, LOG_INTERVAL_SECONDS)
    rejections.log_new(log, 10 * LOG_INTERVAL_SECONDS)
    assert log[2:] == [("open_files", 2)]
