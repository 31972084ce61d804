"""The node that the tests of one process share, with any test runner."""

import atexit
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from kvorum._io.caller import Caller
from kvorum._io.process import current_process
from kvorum.testing._clients import probe_client
from kvorum.testing._cluster import Cluster
from kvorum.testing._node import WAIT_SECONDS, ClusterError
from kvorum.testing._redirect import redirected_to, start_redirect
from kvorum.testing._rollback import Rollbacks
from kvorum.testing._variables import set_variables, variables_for


@dataclass(frozen=True, slots=True)
class _SharedNode:
    cluster: Cluster
    rollbacks: Rollbacks
    earlier: dict[Caller, Caller] = field(default_factory=dict)
    """Keeps the connections from before a permanent redirect open."""


_by_process: dict[int, _SharedNode] = {}
"""A forked child keeps its parent's entry, because finalizing that entry would kill the node."""


def redirect_clients() -> Cluster:
    """Start a test node, and connect every client without explicit endpoints to it.

    Call this before the first test, with any test runner. With pytest, set `kvorum_redirect`
    instead. The redirect applies to existing and new clients and to their recipes, and lasts until
    the process exits. Watches and views that are already open stay on their cluster.

    `KVORUM_ENDPOINTS` is set to the node, so that subprocesses use it too. The other `KVORUM_*`
    variables are unset, except `KVORUM_NAMESPACE`.

    Further calls in the same process return the same node. A call in another process, such as a
    worker of a parallel runner, starts a separate node.

    Returns:
        The node, as a `Cluster` that is closed at exit.

    Raises:
        ClusterError: The node cannot be started.

    Example::

        kv = Client()
        redirect_clients()
        kv.put("greeting", "hello")  # on the test node
    """
    process = current_process()
    if process not in _by_process:
        cluster = Cluster(nodes=1)
        rollbacks = Rollbacks(probe_client(cluster.endpoints, WAIT_SECONDS))
        _by_process[process] = _SharedNode(cluster, rollbacks, start_redirect(cluster.endpoints))
        # Existing clients may have read the namespace, and new ones must see the same keys.
        set_variables(cluster.endpoints, keep_namespace=True)
        atexit.register(_close, process)
    return _by_process[process].cluster


def _close(process: int) -> None:
    # The clients stay redirected, so that later exit handlers cannot change the real cluster.
    if process == current_process():
        node = _by_process[process]
        with node.cluster:
            node.rollbacks.kv.close()


@contextmanager
def rolled_back() -> Iterator[None]:
    """Return a context manager that undoes the block's changes on the node of `redirect_clients`.

    When the block ends, keys and recipes are restored, and the block's leases are revoked. Blocks
    can be nested, for example one for a test class and one for each of its tests.

    Raises:
        ClusterError: This process has not called `redirect_clients`.

    Example::

        class CartTest(unittest.TestCase):
            def setUp(self):
                self.enterContext(rolled_back())
    """
    node = _by_process.get(current_process())
    # The node of a parent process would not do, because the rollback would also undo the changes
    # of the tests that run in other workers.
    if node is None:
        raise ClusterError(
            "cannot roll back because this process has no test node; call "
            "kvorum.testing.redirect_clients() before the first test, and in each worker process "
            "of a parallel test runner"
        )
    # The application may have loaded an environment file since the redirect started.
    with variables_for(node.cluster.endpoints, keep_namespace=True), node.rollbacks.restoring():
        yield


@contextmanager
def shared_node(cluster: Cluster) -> Iterator[None]:
    """Like `redirect_clients`, but use `cluster`, unset the namespace, and end with the block."""
    process = current_process()
    endpoints = cluster.endpoints
    with (
        probe_client(endpoints, WAIT_SECONDS) as client,
        variables_for(endpoints, keep_namespace=False),
        redirected_to(endpoints),
    ):
        earlier = _by_process.get(process)
        _by_process[process] = _SharedNode(cluster, Rollbacks(client))
        try:
            yield
        finally:
            del _by_process[process]
            if earlier is not None:
                _by_process[process] = earlier
