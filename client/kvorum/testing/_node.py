"""One server process of a test cluster."""

import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from kvorum._errors import KvorumError
from kvorum._types.status import NodeStatus
from kvorum.testing._clients import probe_client
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.runtime.server_extra import server_environment

WAIT_SECONDS = 60.0
"""The timeout for starts, stops and elections. It is long because test machines are often busy."""
POLL_SECONDS = 0.02
STATUS_SECONDS = 1.0
LOG_LINES_SHOWN = 50

TEST_ADDRESSES: set[str] = set()
"""The addresses of all test nodes that this process has created."""


class ClusterError(RuntimeError):
    """A test cluster could not be controlled, or a test would have used a real cluster."""


class Node:
    """One `kvorum-server` process of a test `Cluster`. Get it from `Cluster.nodes`.

    The node keeps its address, data and log across restarts. All methods block until they are done.
    """

    name: str
    """The node's name in the cluster: `n1`, `n2` and so on."""
    address: str
    """The node's `host:port`."""

    def __init__(
        self, name: str, address: str, directory: Path, command: Sequence[str], process_group: int
    ) -> None:
        self.name = name
        self.address = address
        TEST_ADDRESSES.add(address)
        self._log_path = directory / f"{name}.log"
        data = str(directory / name)
        self._command = [*command, "--name", name, "--listen", address, "--data", data]
        self._process_group = process_group
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False
        self._final_log: str | None = None

    def __repr__(self) -> str:
        state = "running" if self.running else "stopped"
        if self.paused:
            state = "paused"
        return f"<Node {self.name} at {self.address}, {state}>"

    @property
    def running(self) -> bool:
        """Whether the node's process exists. A paused node counts as running."""
        return self._process is not None and self._process.poll() is None

    @property
    def paused(self) -> bool:
        """Whether the node's process is suspended by `pause`."""
        return self._paused and self.running

    @property
    def log(self) -> str:
        """Everything that the node has logged. It stays available after the cluster is closed."""
        if self._final_log is not None:
            return self._final_log
        try:
            return self._log_path.read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return ""

    def start(self) -> None:
        """Start the node with its existing data, and wait until it responds.

        Raises:
            ClusterError: The node is already running, exits, or does not respond in 60 seconds.
        """
        self._spawn()
        self._wait_until_responsive()

    def kill(self) -> None:
        """Crash the node with SIGKILL, and wait until it has exited. Does nothing if it is not
        running.
        """
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def stop(self) -> None:
        """Shut the node down gracefully with SIGTERM, and wait until it has exited. Does nothing if
        it is not running.

        Raises:
            ClusterError: The node does not exit in 60 seconds.
        """
        if self._process is None:
            return
        self._process.terminate()
        self._process.send_signal(signal.SIGCONT)  # a paused process cannot handle SIGTERM
        self._paused = False
        try:
            self._process.wait(WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            raise self._error(
                f"node {self.name} did not exit in {WAIT_SECONDS:g} seconds; use kill()"
            ) from None

    def restart(self) -> None:
        """Kill the node if it is running, start it again, and wait until it responds.

        Raises:
            ClusterError: The node exits, or does not respond in 60 seconds.
        """
        self.kill()
        self.start()

    def pause(self) -> None:
        """Suspend the node with SIGSTOP. Its connections stay open, but it does not respond.

        Raises:
            ClusterError: The node is not running.
        """
        self._require_running("pause").send_signal(signal.SIGSTOP)
        self._paused = True

    def resume(self) -> None:
        """Let a paused node continue.

        Raises:
            ClusterError: The node is not running.
        """
        self._require_running("resume").send_signal(signal.SIGCONT)
        self._paused = False

    def _require_running(self, action: str) -> subprocess.Popen[bytes]:
        if self._process is None or not self.running:
            raise ClusterError(
                f"cannot {action} node {self.name} because it is not running; call start() first"
            )
        return self._process

    def _spawn(self) -> None:
        if self._final_log is not None:
            raise ClusterError(
                f"cannot start node {self.name} because its cluster is closed; create a new Cluster"
            )
        if self.running:
            raise ClusterError(f"node {self.name} is already running; use restart() or resume()")
        # The server reads its options from KVORUM_* and does not start with assertions disabled.
        environment = {
            name: value
            for name, value in server_environment().items()
            if not name.startswith("KVORUM_") and name != "PYTHONOPTIMIZE"
        }
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment | {"PYTHONUNBUFFERED": "1"},
                process_group=self._process_group,
            )
        self._paused = False

    def _wait_until_responsive(self) -> None:
        assert self._process is not None
        deadline = boot_time() + WAIT_SECONDS
        while self._status() is None:
            with suppress(subprocess.TimeoutExpired):
                code = self._process.wait(POLL_SECONDS)
                raise self._error(
                    f"node {self.name} exited with code {code} during startup; "
                    "see its log below for the cause"
                )
            if boot_time() > deadline:
                raise self._error(
                    f"node {self.name} did not respond in {WAIT_SECONDS:g} seconds; "
                    "check its log and the machine's load"
                )

    def _status(self) -> NodeStatus | None:
        """Return the status that the node reports, or None if it does not respond."""
        if self.paused or not self.running:
            return None
        with probe_client(self.address, STATUS_SECONDS) as kv, suppress(KvorumError):
            return kv.status(self.address)
        return None

    def _close(self) -> None:
        """Kill the node permanently, and keep its log in memory before the file is deleted."""
        self.kill()
        self._final_log = self.log

    def _log_tail(self) -> str:
        return "\n".join([f"--- log of {self.name} ---", *self.log.splitlines()[-LOG_LINES_SHOWN:]])

    def _error(self, problem: str) -> ClusterError:
        return ClusterError(f"{problem}\n{self._log_tail()}")
