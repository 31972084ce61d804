"""A temporary cluster of server processes on the loopback interface."""

import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from kvorum._blocking_client import Client
from kvorum._client import AsyncClient
from kvorum._errors import KvorumError
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient, probe_client
from kvorum.testing._node import POLL_SECONDS, WAIT_SECONDS, ClusterError, Node
from kvorum.testing._ports import HOST, reserve_ports
from kvorum.testing._watchdog import watchdog
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.runtime.server_extra import ServerNotFound, server_command


class Cluster:
    """A temporary cluster of real server processes on free loopback ports, for tests.

    The constructor starts the nodes and returns when the cluster serves requests. Use the cluster
    as a context manager or call `close`. If the test process ends first, even by SIGKILL, the nodes
    are killed and their data is deleted. The nodes ignore all `KVORUM_*` environment variables.

    Without the extra `server`, the nodes run a `kvorum-server` from `PATH`. That server must
    support this library's feature level.

    Args:
        nodes: The number of nodes.
        partitions: The number of partitions. A single partition has a replica on every node, up to
            seven. Several partitions have up to three replicas each.
        options: Additional command-line arguments of `kvorum-server`, such as
            `["--consensus", "paxos"]`.

    Raises:
        ClusterError: The system is Windows, no usable server is installed, or a node does not
            start. In the last case, the message includes the end of the node's log.
        ValueError: `nodes` or `partitions` is less than 1.

    Example::

        with Cluster(nodes=3) as cluster, cluster.client() as kv:
            kv.put("greeting", "hello")
            cluster.leader().kill()
            assert kv.get("greeting").text == "hello"
    """

    nodes: tuple[Node, ...]
    """All nodes, including those that are not running."""

    def __init__(self, nodes: int = 3, *, partitions: int = 1, options: Sequence[str] = ()) -> None:
        _check_arguments(nodes, partitions, options)
        server = _find_server()
        with ExitStack() as stack:
            temporary = tempfile.TemporaryDirectory(prefix="kvorum-test-")
            directory = Path(stack.enter_context(temporary))
            process_group = stack.enter_context(watchdog(directory))
            ports = reserve_ports(nodes, stack)
            addresses = {f"n{number}": f"{HOST}:{port}" for number, port in enumerate(ports, 1)}
            members = ",".join(f"{name}={address}" for name, address in addresses.items())
            arguments = ["--initial-cluster", members, "--partitions", str(partitions), *options]
            self.nodes = tuple(
                Node(name, address, directory, [*server, *arguments], process_group)
                for name, address in addresses.items()
            )
            for node in self.nodes:
                stack.callback(node._close)
                node._spawn()
            self._wait_until_ready()
            self._resources = stack.pop_all()

    def __repr__(self) -> str:
        return f"<Cluster {self.endpoints}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all nodes and delete their data. Idempotent."""
        self._resources.close()

    @property
    def endpoints(self) -> str:
        """The comma-separated addresses of all nodes, in the form that clients accept."""
        return ",".join(node.address for node in self.nodes)

    def client(self, **options: Any) -> Client:
        """Create a blocking client for this cluster that ignores `KVORUM_*` environment variables.

        Args:
            **options: Keyword arguments of `Client`, such as `namespace` or `timeout`.

        Returns:
            A new `Client`, which the caller must close.
        """
        return IsolatedClient(IsolatedAsyncClient(self.endpoints, **options))

    def async_client(self, **options: Any) -> AsyncClient:
        """Create an asyncio client for this cluster that ignores `KVORUM_*` environment variables.

        Args:
            **options: Keyword arguments of `AsyncClient`, such as `namespace` or `timeout`.

        Returns:
            A new `AsyncClient`, which the caller must close.
        """
        return IsolatedAsyncClient(self.endpoints, **options)

    def leader(self, group: int = 1, *, timeout: float = WAIT_SECONDS) -> Node:
        """Wait until a node that is neither stopped nor paused leads a partition.

        Args:
            group: The number of the partition, as in `kv.partition_of(key).group`.
            timeout: The maximum wait in seconds; 60 by default.

        Returns:
            The leader's `Node`.

        Raises:
            ClusterError: The partition has no leader after `timeout` seconds.
        """
        deadline = boot_time() + timeout
        while (leader := self._find_leader(group)) is None:
            if boot_time() > deadline:
                raise self._error(
                    f"partition {group} has no leader after {timeout:g} seconds; check that it "
                    "exists, and start or resume a majority of its nodes"
                )
            threading.Event().wait(POLL_SECONDS)
        return leader

    def _find_leader(self, group: int) -> Node | None:
        replicas = []
        for node in self.nodes:
            status = node._status()
            if status is not None:
                replicas += [(node, replica) for replica in status.groups if replica.group == group]
        latest_term = max((replica.term for _, replica in replicas), default=0)
        for node, replica in replicas:
            # A node that has just resumed may still report that it leads, in an outdated term.
            if replica.role == "leader" and replica.term == latest_term:
                return node
        return None

    def _wait_until_ready(self) -> None:
        for node in self.nodes:
            node._wait_until_responsive()
        try:
            with probe_client(self.endpoints, WAIT_SECONDS) as kv:
                kv.count()  # needs a leader in every partition
        except KvorumError as error:
            raise self._error(
                f"the test cluster started but does not serve requests ({error}); check the "
                "server options and the logs below"
            ) from None

    def _error(self, problem: str) -> ClusterError:
        return ClusterError("\n".join([problem, *(node._log_tail() for node in self.nodes)]))


def _check_arguments(nodes: int, partitions: int, options: Sequence[str]) -> None:
    for name, number in (("nodes", nodes), ("partitions", partitions)):
        if not isinstance(number, int):
            raise TypeError(f"{name} is {number!r}; it must be an integer")
        if number < 1:
            raise ValueError(f"{name} is {number}; it must be at least 1")
    if isinstance(options, str) or not all(isinstance(option, str) for option in options):
        raise TypeError(
            f"options is {options!r}; it must be a list of strings, such as ['--tick-ms', '10']"
        )


def _find_server() -> list[str]:
    if sys.platform == "win32":
        raise ClusterError("cannot start a test cluster on Windows; use Linux, macOS or WSL")
    try:
        return server_command()
    except ServerNotFound as error:
        raise ClusterError(f"cannot start a test cluster because {error}") from None
