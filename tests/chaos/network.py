"""Create, disturb and remove a network of namespaces on this machine.

``topology`` generates the commands, and this module runs them with ``ip`` and the slow path. A
network is removed when its context exits, even after a failure or Ctrl-C. A run killed with SIGKILL
leaves names that contain its process ID. At the start of every run, :func:`sweep` removes the
leftovers of dead runs, including processes in their namespaces.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.chaos.topology import NAME_PREFIX, NetworkFaults, Topology
from tests.kit.cluster import Location

NAMESPACES = Path("/run/netns")
SWEEP_LOCK = Path(f"/run/{NAME_PREFIX}.lock")
TUN_DEVICE = Path("/dev/net/tun")
CLONE_NEWNET = 0x40000000
COMMAND_SECONDS_MAX = 20.0
PORT = 7400


def missing() -> str:
    """Return why this machine cannot create the network, or an empty string if it can."""
    if sys.platform != "linux":
        return "network namespaces require Linux"
    if os.geteuid() != 0:
        return "creating network namespaces requires root"
    if shutil.which("ip") is None:
        return "the ip command is missing (Debian: apt-get install iproute2)"
    if not os.access(TUN_DEVICE, os.R_OK | os.W_OK):
        return f"{TUN_DEVICE} cannot be opened"
    name = f"{NAME_PREFIX}-{os.getpid()}-probe"
    result = command(["ip", "netns", "add", name], check=False)
    if result.returncode:
        return f"network namespaces are not permitted: {result.stderr.strip()}"
    command(["ip", "netns", "delete", name])
    return ""


class NetworkError(RuntimeError):
    """A network configuration command failed."""


def command(
    arguments: Sequence[str], text: str = "", *, check: bool = True
) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        arguments,
        input=text,
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS_MAX,
        check=False,
    )
    if check and done.returncode:
        raise NetworkError(f"{' '.join(arguments)}: {done.stderr.strip()}\n{text}")
    return done


def batch(lines: Sequence[str], namespace: str = "") -> None:
    """Run `lines` with ``ip -batch``, in `namespace` if given."""
    if lines:
        inside = ["-netns", namespace] if namespace else []
        command(["ip", *inside, "-batch", "-"], "\n".join(lines) + "\n")


class Network:
    """The namespaces of one run and their current network conditions."""

    def __init__(self, topology: Topology, seed: int) -> None:
        self.topology = topology
        self.faults = NetworkFaults()
        self._seed = seed
        self._slow_path: subprocess.Popen[str] | None = None

    def make(self) -> None:
        """Create the namespaces, links and routes, and start the ``slow_path`` process."""
        topology = self.topology
        for namespace in topology.namespaces():
            command(["ip", "netns", "add", namespace])
        batch(topology.veth_commands())
        batch(topology.hub_setup(), topology.hub)
        for host in topology.hosts:
            batch(topology.host_setup(host), topology.namespace(host))
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        command([*launcher(topology.hub), "sh", "-c", forward])
        self._start_slow_path()

    def _start_slow_path(self) -> None:
        command = [*launcher(self.topology.hub), sys.executable, "-m", "tests.chaos.slow_path"]
        self._slow_path = subprocess.Popen(
            [*command, str(self._seed)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
        )
        self._await_slow_path("ready")
        batch(self.topology.slow_path_setup(), self.topology.hub)

    def _await_slow_path(self, expected: str) -> None:
        assert self._slow_path is not None
        assert self._slow_path.stdout is not None
        line = self._slow_path.stdout.readline().strip()
        if line != expected:
            raise NetworkError(f"the slow_path process printed {line!r}, expected {expected!r}")

    def set(self, faults: NetworkFaults) -> None:
        """Apply the network conditions `faults`."""
        assert self._slow_path is not None
        assert self._slow_path.stdin is not None
        address = self.topology.address
        table = {
            f"{address(source)} {address(target)}": quality.as_json()
            for (source, target), quality in faults.bad.items()
        }
        self._slow_path.stdin.write(json.dumps(table) + "\n")
        self._slow_path.stdin.flush()
        self._await_slow_path("done")
        batch(self.topology.changes(self.faults, faults), self.topology.hub)
        self.faults = faults

    def location(self, host: str) -> Location:
        """Return the address and launcher for a node on `host`."""
        namespace = self.topology.namespace(host)
        return Location(f"{self.topology.address(host)}:{PORT}", launcher(namespace))

    def remove(self) -> None:
        """Remove whatever has been created."""
        if self._slow_path is not None:
            self._slow_path.kill()
            self._slow_path.communicate()
        for namespace in self.topology.namespaces():
            if (NAMESPACES / namespace).exists():
                remove_namespace(namespace)


def launcher(namespace: str) -> tuple[str, ...]:
    """Return the prefix that runs a command in `namespace` without changing its process ID."""
    return ("ip", "netns", "exec", namespace)


def environment() -> dict[str, str]:
    """Return an environment in which a child has this process's import path."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


@contextlib.contextmanager
def network(hosts: Sequence[str], seed: int = 0) -> Iterator[Network]:
    """Create a network for the duration of the block."""
    net = Network(Topology(os.getpid(), tuple(hosts)), seed)
    sweep()
    try:
        net.make()
        yield net
    finally:
        net.remove()


def enter(namespace: str) -> None:
    """Move into `namespace`. Call this before starting threads, as existing ones do not move."""
    libc = ctypes.CDLL(None, use_errno=True)
    with (NAMESPACES / namespace).open("rb") as handle:
        if libc.setns(handle.fileno(), CLONE_NEWNET):
            raise NetworkError(f"setns to {namespace}: {os.strerror(ctypes.get_errno())}")


# --- Leftovers of dead runs ---


def sweep() -> None:
    """Remove the namespaces and mounts of dead runs."""
    with SWEEP_LOCK.open("w") as lock:
        # Concurrent runs would find the same leftovers, and the second removal would fail.
        fcntl.flock(lock, fcntl.LOCK_EX)
        for path in sorted(NAMESPACES.glob("*")):
            # A run can remove its own namespace and exit after the listing.
            if is_abandoned(path.name) and path.exists():
                remove_namespace(path.name)
        for source, target in mounts():
            if is_abandoned(source) and (source, target) in mounts():
                command(["umount", "--lazy", target])


def mounts() -> list[tuple[str, str]]:
    """Return the source and the target of each mount."""
    lines = Path("/proc/mounts").read_text().splitlines()
    return [(source, target) for source, target, *_ in map(str.split, lines)]


def is_abandoned(name: str) -> bool:
    """Return whether `name` belongs to a chaos run whose process has exited.

    >>> is_abandoned(f"{NAME_PREFIX}-{os.getpid()}-n1"), is_abandoned("docker0")
    (False, False)
    """
    found = re.match(rf"{NAME_PREFIX}-(\d+)(-|$)", name)
    return found is not None and not Path(f"/proc/{found[1]}").exists()


def remove_namespace(namespace: str) -> None:
    inside = command(["ip", "netns", "pids", namespace], check=False).stdout.split()
    for process in map(int, inside):
        if process != os.getpid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
    command(["ip", "netns", "delete", namespace])
