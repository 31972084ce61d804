"""Fixtures for earlier releases, and for the cluster that all non-destructive tests share.

That cluster is empty at the start of each test. A test that kills, stops, fills or reconfigures
nodes, or needs server options, starts its own cluster with ``tests.kit.cluster``.
"""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Literal

import pytest

from kvorum import AsyncClient
from tests.integration.support.released import RELEASES, Release, installed
from tests.kit.cases import rotated_after
from tests.kit.cluster import Cluster, NodeProcess, reusable_cluster
from tests.kit.fork_server import ForkServer
from tests.kit.shell import Shell


@pytest.fixture(scope="session", autouse=True)
def fork_server() -> Iterator[ForkServer]:
    """Run a fork server, so that nodes and commands start without the cost of imports."""
    with ForkServer() as fork_server:
        NodeProcess.fork_server = fork_server
        yield fork_server
    NodeProcess.fork_server = None


def _cluster_scope(config: pytest.Config, **_: str) -> Literal["module", "session"]:
    # Few slow tests use the cluster, and idling for 15 s costs as much CPU time as starting.
    return "module" if config.getoption("tier") == "clusters" else "session"


@pytest.fixture(scope=_cluster_scope)
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three nodes that the tests share."""
    with reusable_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """Return the shared cluster with all data deleted."""
    return shared_cluster.emptied()


@pytest.fixture
async def kv(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of the shared cluster."""
    async with cluster.client() as kv:
        yield kv


@pytest.fixture
def kvorum(cluster: Cluster, capsysbinary: pytest.CaptureFixture[bytes]) -> Shell:
    """Return a runner for CLI commands against the shared cluster."""
    return Shell(cluster.endpoints, capsysbinary)


@pytest.fixture(
    scope="module", params=rotated_after(1, RELEASES[::-1]), ids=lambda release: release.version
)
def release(request: pytest.FixtureRequest) -> Release:
    """Run the test once for each earlier release. CI always includes the newest."""
    assert isinstance(request.param, Release)
    return request.param


@pytest.fixture(scope="module")
def old(release: Release) -> Path:
    """Return the directory of the release's modules."""
    return installed(release)
