"""The pytest plugin of kvorum: fixtures that run real nodes.

pytest loads this module in every project that has kvorum installed. It is therefore outside the
`kvorum` package, and imports that package only when a test uses a fixture.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from kvorum import AsyncClient, Client
    from kvorum.testing import Cluster

CLIENT_TIMEOUT_SECONDS = 30.0
"""Longer than a client's default, so that an overloaded machine does not fail a test."""
LOG_LINES_SHOWN = 50

_CLUSTERS = pytest.StashKey[list[tuple[str, "Cluster"]]]()
"""The clusters that a test uses, each with the name of its fixture."""


def pytest_configure(config: pytest.Config) -> None:
    """Register the `kvorum_cluster` marker."""
    config.addinivalue_line(
        "markers",
        "kvorum_cluster(nodes=3, partitions=1, options=()): configure the kvorum_cluster fixture",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Add the last log lines of each kvorum node to the report of a failed test."""
    if call.excinfo is None:
        return
    for fixture, cluster in item.stash.get(_CLUSTERS, []):
        for node in cluster.nodes:
            tail = "\n".join(node.log.splitlines()[-LOG_LINES_SHOWN:])
            item.add_report_section(call.when, f"log of {fixture} {node.name}", tail)


@pytest.fixture(scope="session")
def kvorum_session_node() -> Iterator[Cluster]:
    """A kvorum cluster of one node that runs until the test session ends.

    Use it in fixtures with a module or session scope. It does not change environment variables.
    """
    with _start_cluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def kvorum_node(request: pytest.FixtureRequest, kvorum_session_node: Cluster) -> Iterator[Cluster]:
    """A kvorum cluster of one node that all tests share. KVORUM_ENDPOINTS points to it."""
    with _use_in_test(request, kvorum_session_node):
        yield kvorum_session_node


@pytest.fixture
def kvorum_namespace(kvorum_node: Cluster) -> Iterator[str]:
    """A fixture that gives the test a new, empty namespace (key prefix) on the node that all tests
    share. It also sets the environment variable KVORUM_NAMESPACE to that namespace.
    """
    namespace = f"test-{os.urandom(6).hex()}"
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("KVORUM_NAMESPACE", namespace)
        yield namespace


@pytest.fixture
def kvorum_client(kvorum_node: Cluster, kvorum_namespace: str) -> Iterator[Client]:
    """A blocking kvorum Client on the shared node, confined to this test's own key prefix."""
    with kvorum_node.client(namespace=kvorum_namespace, timeout=CLIENT_TIMEOUT_SECONDS) as client:
        yield client


@pytest.fixture
def kvorum_async_client(kvorum_node: Cluster, kvorum_namespace: str) -> Iterator[AsyncClient]:
    """A kvorum AsyncClient on the shared node, confined to this test's own key prefix."""
    from kvorum.testing._clients import close_from_sync_code

    # The fixture is synchronous, so that it works with every asyncio plugin, mode and loop scope.
    client = kvorum_node.async_client(namespace=kvorum_namespace, timeout=CLIENT_TIMEOUT_SECONDS)
    yield client
    close_from_sync_code(client)


@pytest.fixture
def kvorum_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new kvorum cluster of three nodes that this test may kill, pause and restart.

    KVORUM_ENDPOINTS points to it. Configure it with a marker, for example
    `@pytest.mark.kvorum_cluster(nodes=5, partitions=4)`.
    """
    marker = request.node.get_closest_marker("kvorum_cluster")
    args, kwargs = (marker.args, marker.kwargs) if marker else ((), {})
    with _start_cluster(*args, **kwargs) as cluster, _use_in_test(request, cluster):
        yield cluster


def _start_cluster(*args: Any, **kwargs: Any) -> Cluster:
    """Start a test cluster. If that fails, fail the test with the reason and no traceback."""
    from kvorum.testing import Cluster, ClusterError

    try:
        return Cluster(*args, **kwargs)
    except ClusterError as error:
        problem = str(error)
    pytest.fail(f"kvorum: {problem}", pytrace=False)


@contextmanager
def _use_in_test(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[None]:
    """Make `cluster` the default cluster of the current test, and show its logs if the test fails.

    During the `with` block, KVORUM_ENDPOINTS holds the cluster's addresses and all other KVORUM_*
    environment variables are unset.
    """
    request.node.stash.setdefault(_CLUSTERS, []).append((request.fixturename, cluster))
    with pytest.MonkeyPatch.context() as environment:
        for name in [name for name in os.environ if name.startswith("KVORUM_")]:
            environment.delenv(name)
        environment.setenv("KVORUM_ENDPOINTS", cluster.endpoints)
        yield
