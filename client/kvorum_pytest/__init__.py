"""The pytest plugin of kvorum: fixtures that run real nodes.

pytest loads this module in every project that has kvorum installed. It is therefore outside the
`kvorum` package, and imports that package only when a test uses a fixture or the project sets
`kvorum_redirect`.
"""

# Older versions of pytest, such as 8.3, evaluate the annotations of fixtures. Without this import,
# the names under TYPE_CHECKING would fail every test run in a project that has such a version.
from __future__ import annotations

import atexit
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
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


class _Redirect:
    """The part of the plugin that is registered only if `kvorum_redirect` is set.

    It overrides the client fixtures, because a namespace for each test would hide the keys of the
    redirected clients. A rollback separates the tests instead.
    """

    def __init__(self, stack: ExitStack) -> None:
        from kvorum.testing import Cluster, ClusterError
        from kvorum.testing._redirect import redirect_new_clients
        from kvorum.testing._shared_node import shared_node
        from kvorum.testing._variables import variables_for

        # Exit handlers run in reverse order. This one is registered first, so that those of the
        # application can still use the node.
        until_exit = ExitStack()
        atexit.register(until_exit.close)
        try:
            self.node = until_exit.enter_context(Cluster(nodes=1))
        except ClusterError as error:
            raise pytest.UsageError(f"kvorum_redirect: {error}") from None
        endpoints = self.node.endpoints
        stack.enter_context(shared_node(self.node))

        def redirect_exit_handlers() -> None:
            until_exit.enter_context(variables_for(endpoints, keep_namespace=True))
            redirect_new_clients(endpoints)

        # The redirect ends with the session, because the caller of `pytest.main` may continue. It
        # is restored at exit, for the exit handlers that the application has registered by now.
        stack.callback(atexit.register, redirect_exit_handlers)

    @pytest.fixture(autouse=True)
    def _kvorum_rollback(self) -> Iterator[None]:
        from kvorum.testing import rolled_back

        with rolled_back():
            yield

    @pytest.fixture
    def kvorum_client(
        self, request: pytest.FixtureRequest, kvorum_node: Cluster
    ) -> Iterator[Client]:
        """A blocking kvorum Client on the shared node."""
        namespace = _chosen_namespace(request)
        with kvorum_node.client(namespace=namespace, timeout=CLIENT_TIMEOUT_SECONDS) as client:
            yield client

    @pytest.fixture
    def kvorum_async_client(
        self, request: pytest.FixtureRequest, kvorum_node: Cluster
    ) -> Iterator[AsyncClient]:
        """A kvorum AsyncClient on the shared node."""
        yield from _async_client(kvorum_node, _chosen_namespace(request))


_REDIRECT = pytest.StashKey[_Redirect]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(
        "kvorum_redirect",
        "connect every kvorum client without explicit endpoints to a test node",
        type="bool",
        default=False,
    )


@pytest.hookimpl(hookwrapper=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Iterator[None]:
    """Start the redirect before `conftest.py` or pytest-django imports the application."""
    _start_redirect(early_config)
    yield


def pytest_configure(config: pytest.Config) -> None:
    _start_redirect(config)  # if `conftest.py` loads this plugin, the hook above does not run
    config.addinivalue_line(
        "markers",
        "kvorum_cluster(nodes=3, partitions=1, options=()): configure the kvorum_cluster fixture",
    )


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Keep a test that uses a kvorum fixture, and its other fixtures, away from real clusters."""
    with ExitStack() as stack:
        if _uses_kvorum(getattr(item, "fixturenames", ())):
            _guard_real_clusters(stack)
        yield


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Iterator[None]:
    """Guard the teardown of such a test's fixtures, which can run during a later test."""
    if not _uses_kvorum(request.fixturenames):
        yield
        return
    # Finalizers run in reverse order, so these two enclose those of the fixture.
    stack = ExitStack()
    request.addfinalizer(stack.close)
    yield
    request.addfinalizer(lambda: _guard_real_clusters(stack))


def _uses_kvorum(fixtures: Iterable[str]) -> bool:
    # Every other fixture depends on one of these two.
    return not {"kvorum_session_node", "kvorum_cluster"}.isdisjoint(fixtures)


def _guard_real_clusters(stack: ExitStack) -> None:
    from kvorum.testing._redirect import only_test_clusters

    stack.enter_context(only_test_clusters())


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
def kvorum_session_node(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """A kvorum cluster of one node that runs until the test session ends.

    Use it in fixtures with a module or session scope. It does not change environment variables.
    """
    if _REDIRECT in pytestconfig.stash:
        yield pytestconfig.stash[_REDIRECT].node
    else:
        with _start_cluster(nodes=1) as cluster:
            yield cluster


@pytest.fixture
def kvorum_node(request: pytest.FixtureRequest, kvorum_session_node: Cluster) -> Iterator[Cluster]:
    """A kvorum cluster of one node that all tests share. KVORUM_ENDPOINTS points to it."""
    with _use_in_test(request, kvorum_session_node):
        yield kvorum_session_node


@pytest.fixture
def kvorum_namespace(kvorum_node: Cluster) -> Iterator[str]:
    """A new, empty namespace (key prefix) on the shared node. KVORUM_NAMESPACE is set to it."""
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
    yield from _async_client(kvorum_node, kvorum_namespace)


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


def _async_client(node: Cluster, namespace: str | None) -> Iterator[AsyncClient]:
    from kvorum.testing._clients import close_from_sync_code

    # The fixture is synchronous, so that it works with every asyncio plugin, mode and loop scope.
    client = node.async_client(namespace=namespace, timeout=CLIENT_TIMEOUT_SECONDS)
    yield client
    close_from_sync_code(client)


def _chosen_namespace(request: pytest.FixtureRequest) -> str | None:
    if "kvorum_namespace" in request.fixturenames:
        return str(request.getfixturevalue("kvorum_namespace"))
    return os.environ.get("KVORUM_NAMESPACE") or None


def _start_redirect(config: pytest.Config) -> None:
    if config.getini("kvorum_redirect") and _REDIRECT not in config.stash:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        config.stash[_REDIRECT] = _Redirect(stack)
        config.pluginmanager.register(config.stash[_REDIRECT])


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
    """Make `cluster` the default cluster of the current test, and show its logs on failure."""
    from kvorum.testing._redirect import redirected_to
    from kvorum.testing._variables import variables_for

    request.node.stash.setdefault(_CLUSTERS, []).append((request.fixturename, cluster))
    redirect = request.config.stash.get(_REDIRECT, None)
    with ExitStack() as stack:
        _guard_real_clusters(stack)  # `fixturenames` lacks a fixture from `getfixturevalue`
        if redirect is None:
            stack.enter_context(variables_for(cluster.endpoints, keep_namespace=False))
        elif cluster is not redirect.node:
            stack.enter_context(variables_for(cluster.endpoints, keep_namespace=True))
            stack.enter_context(redirected_to(cluster.endpoints))
        yield
