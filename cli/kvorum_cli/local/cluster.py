"""The directory and node processes of a local cluster (``kvorum up`` and ``kvorum down``).

    kvorum-data/cluster.json    the nodes and their addresses
    kvorum-data/n1/             a node's data directory, accessed only by that node
    kvorum-data/n1.log, n1.pid  the node's output, and its PID until it is stopped
    kvorum-data/certificates/   with TLS: the CA and its certificates
    kvorum-data/client.env      with TLS: environment variables for a shell

Running nodes are found by their command lines, which contain the data directory. The PID files are
informational: they may be missing or stale.
"""

import asyncio
import dataclasses
import importlib.util
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from kvorum import TLS
from kvorum_cli.exits import Exit, Stop, require_unix
from kvorum_cli.settings import DATA_DEFAULT, TLS_VARIABLES, Settings
from kvorum_proto.agreement import PROTOCOL_DEFAULT, default_replicas, write_quorum_problem
from kvorum_proto.files.git_ignore import make_ignored, remove_if_unused
from kvorum_proto.files.lost_nodes import forget_lost_nodes, read_lost_nodes
from kvorum_proto.files.staged_file import write_durably
from kvorum_proto.files.user_files import private_opener
from kvorum_proto.runtime.extras import install_command
from kvorum_proto.runtime.server_extra import ServerNotFound, server_command, server_environment
from kvorum_proto.text.quoting import as_typed

MANIFEST = "cluster.json"
FORMAT = 1
HOST = "127.0.0.1"
PORT_MAX = 65_535
NODES_DEFAULT = 3
BASE_PORT_DEFAULT = 7400
STOP_SECONDS = 6.0
STOP_POLL_SECONDS = 0.05
DNS_PORT_DISTANCE = 53
"""The offset of a node's DNS port from its main port: 7453 for 7400."""
LOG_BYTES_MAX = 16 << 20
"""A larger log file is renamed to ``NAME.log.old`` when its node starts."""
LOG_TAIL_BYTES = 4096
LOG_LINE_LENGTH_MAX = 300
_ANSI = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


@dataclass(frozen=True, slots=True)
class ManifestNode:
    """A local node. `joined` is true if it was added after bootstrap."""

    name: str
    address: str
    joined: bool = False

    @property
    def dns_address(self) -> str:
        host, _, port = self.address.rpartition(":")
        return f"{host}:{int(port) + DNS_PORT_DISTANCE}"


@dataclass(frozen=True, slots=True)
class Manifest:
    nodes: tuple[ManifestNode, ...]
    partitions: int = 1
    replicas: int = NODES_DEFAULT
    consensus: str = PROTOCOL_DEFAULT
    write_quorum: int = 0
    """The number of replicas that must store a write, or 0 for a majority."""
    dns: bool = False
    """Whether the nodes serve DNS. ``kvorum up --dns`` enables this for all later runs too."""
    tls: bool = False
    """Whether the nodes use TLS. A later ``kvorum up`` can change it."""
    lost: tuple[ManifestNode, ...] = ()
    """Former members of the cluster, which must never be restarted.

    These are the nodes that were dropped in a recovery from quorum loss, and the initial members
    that were removed later.
    """
    dashboard_editing: str = ""
    """The server option, "on" or "off". If it is empty, the nodes read it from the environment."""

    @property
    def initial_cluster(self) -> str:
        """The value of the server's ``--initial-cluster`` option: the nodes present at bootstrap.

        Nodes that were added later are omitted, so the value lists the same nodes on every start.
        """
        initial_members = (node for node in (*self.nodes, *self.lost) if not node.joined)
        return ",".join(f"{node.name}={node.address}" for node in initial_members)

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def with_dns(self) -> Manifest:
        """Return a copy with DNS enabled. Raise Stop if a DNS port would be too high."""
        last_port = max(int(node.dns_address.rpartition(":")[2]) for node in self.nodes)
        if last_port > PORT_MAX:
            raise Stop(
                Exit.USAGE,
                f"the DNS ports for --dns would exceed {PORT_MAX}; use a lower --base-port",
            )
        return dataclasses.replace(self, dns=True)

    def grown(self, nodes: int) -> Manifest:
        """Return a copy with `nodes` nodes in total. Raise Stop if a port would be too high."""
        known = (*self.nodes, *self.lost)
        last = max(int(node.name.removeprefix("n")) for node in known)
        last_port = max(int(node.address.rpartition(":")[2]) for node in known)
        missing = nodes - len(self.nodes)
        if last_port + missing > PORT_MAX:
            raise Stop(
                Exit.USAGE,
                f"{missing} more nodes would need ports above {PORT_MAX}; add fewer nodes",
            )
        new = (
            ManifestNode(f"n{last + number}", f"{HOST}:{last_port + number}", joined=True)
            for number in range(1, missing + 1)
        )
        return dataclasses.replace(self, nodes=(*self.nodes, *new))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options given to ``kvorum up``.

    An option that is None takes the existing cluster's value, or else the default.
    """

    nodes: int | None = None
    base_port: int | None = None
    partitions: int | None = None
    replicas: int | None = None
    consensus: str | None = None
    write_quorum: int | None = None
    dns: bool = False
    tls: bool | None = None
    dashboard_editing: str | None = None

    def manifest(self) -> Manifest:
        """Return the manifest of a new cluster. Raise Stop if the options are invalid."""
        nodes = self.nodes or NODES_DEFAULT
        base_port = self.base_port or BASE_PORT_DEFAULT
        if base_port + nodes - 1 > PORT_MAX:
            raise Stop(
                Exit.USAGE,
                f"{nodes} nodes from port {base_port} would need ports above {PORT_MAX}; "
                "lower --base-port",
            )
        if self.replicas is not None and self.replicas > nodes:
            raise Stop(
                Exit.USAGE, f"{nodes} nodes cannot hold {self.replicas} replicas: lower --replicas"
            )
        replicas = self.replicas or default_replicas(nodes=nodes, partitions=self.partitions or 1)
        protocol = self.consensus or PROTOCOL_DEFAULT
        write_quorum = self.write_quorum or 0
        problem = write_quorum_problem(write_quorum, replicas=replicas, protocol=protocol)
        if problem:
            raise Stop(Exit.USAGE, problem)
        return Manifest(
            tuple(
                ManifestNode(f"n{number + 1}", f"{HOST}:{base_port + number}")
                for number in range(nodes)
            ),
            self.partitions or 1,
            replicas,
            protocol,
            write_quorum,
        )

    def check(self, present: Manifest, directory: Path) -> None:
        """Raise Stop if these options conflict with the existing cluster."""
        if self.nodes is not None and self.nodes > len(present.nodes):
            raise Stop(
                Exit.USAGE,
                f"the cluster in {directory} has {len(present.nodes)} nodes and --nodes cannot "
                f"add more: start it without --nodes, then run 'kvorum grow {self.nodes}'",
            )
        known = (*present.nodes, *present.lost)
        first_port = min(int(node.address.rpartition(":")[2]) for node in known)
        for option, wanted, found in (
            ("--nodes", self.nodes, len(present.nodes)),
            ("--base-port", self.base_port, first_port),
            ("--partitions", self.partitions, present.partitions),
            ("--replicas", self.replicas, present.replicas),
            ("--consensus", self.consensus, present.consensus),
            ("--write-quorum", self.write_quorum, present.write_quorum),
        ):
            if wanted is not None and wanted != found:
                raise Stop(
                    Exit.USAGE,
                    f"the cluster in {directory} was created with {option} {found}, not {wanted}: "
                    f"omit {option}, or choose another --data",
                )


class LocalCluster:
    def __init__(self, directory: Path, manifest: Manifest) -> None:
        assert manifest.nodes, "a cluster has nodes"
        self.directory = directory
        self.manifest = manifest
        self._children: list[subprocess.Popen[bytes]] = []

    @property
    def data_option(self) -> str:
        """`` --data DIRECTORY`` for a suggested command, or "" for the default directory."""
        return "" if self.directory == Path(DATA_DEFAULT) else f" --data {as_typed(self.directory)}"

    @classmethod
    def prepare(cls, directory: Path, wanted: ClusterOptions) -> LocalCluster:
        """Return the new or existing cluster in `directory`, without starting it.

        Raise Stop if the options are invalid or conflict with the contents of `directory`.
        """
        manifest = load_manifest(directory)
        if manifest is None or not cls(directory, manifest)._has_data():
            manifest = wanted.manifest()
            foreign = [node.name for node in manifest.nodes if (directory / node.name).exists()]
            if foreign:
                raise Stop(
                    Exit.REFUSED,
                    f"{directory} holds the node directories {', '.join(foreign)} but no "
                    f"{MANIFEST} that describes their cluster: choose another --data, or move "
                    "these directories away",
                )
        else:
            wanted.check(manifest, directory)
        if wanted.tls is not None and wanted.tls != manifest.tls:
            cls(directory, manifest)._require_stopped(
                "TLS", "with TLS" if wanted.tls else "without TLS"
            )
            manifest = dataclasses.replace(manifest, tls=wanted.tls)
        if (editing := wanted.dashboard_editing) and editing != manifest.dashboard_editing:
            option = f"with --dashboard-editing {editing}"
            cls(directory, manifest)._require_stopped("editing", option)
            manifest = dataclasses.replace(manifest, dashboard_editing=editing)
        return cls(directory, manifest.with_dns() if wanted.dns else manifest)

    @classmethod
    def find(cls, directory: Path) -> LocalCluster:
        manifest = load_manifest(directory)
        if manifest is None:
            raise Stop(
                Exit.NOT_FOUND,
                f"{directory} does not contain a cluster created by 'kvorum up'; check --data",
            )
        return cls(directory, manifest)

    def _require_stopped(self, feature: str, how: str) -> None:
        if self.running():
            raise Stop(
                Exit.REFUSED,
                f"cannot turn {feature} on or off while the cluster in {self.directory} is "
                f"running: stop it with 'kvorum down{self.data_option}', then start it {how}",
            )

    @property
    def tls(self) -> TLS | Literal[False]:
        """The TLS settings for clients, or False for plaintext."""
        if not self.manifest.tls:
            return False
        if importlib.util.find_spec("cryptography") is None:
            raise Stop(Exit.REFUSED, f"TLS needs the extra 'cert': {install_command('cert')}")
        from kvorum_cli.local.credentials import files_of_user

        files = files_of_user(self.directory)
        return TLS(files.ca, files.certificate, files.key)

    @property
    def client_file(self) -> Path:
        """The file that a shell sources to connect to this cluster over TLS."""
        return self.directory.absolute() / "client.env"

    def record(self) -> None:
        self._save()

    def running(self) -> list[ManifestNode]:
        """Return the running nodes, including those started by other processes."""
        processes = self.processes()
        return [node for node in self.manifest.nodes if node.name in processes]

    def processes(self) -> dict[str, set[int]]:
        """Return the process IDs of each running node, and reap exited children.

        A node that was started twice has two IDs for a moment. Children are also found by PID,
        because a new process's command line may not be visible yet.
        """
        alive = {child.pid for child in self._children if child.poll() is None}
        lines = command_lines()
        processes = {}
        for node in self.manifest.nodes:
            pids = {pid for pid, line in lines.items() if self._is_process_of(node, pid, line)}
            pids |= alive & {self.pid_of(node.name)}
            if pids:
                processes[node.name] = pids
        return processes

    def grow(self, nodes: int, newcomers: Iterable[ManifestNode]) -> None:
        """Extend the cluster to `nodes` nodes, and start those `newcomers` (from `Manifest.grown`)
        that are not running. Raise Stop on failure.
        """
        self.manifest = self.manifest.grown(nodes)
        running = {node.name for node in self.running()}
        self.start(node for node in newcomers if node.name not in running)

    def forget(self, node: ManifestNode) -> None:
        """Remove a former member from the manifest's `nodes`, and rename its data directory. Its
        name can then be reused, unless it was an initial node.
        """
        self._move_aside(node, "removed")
        if not node.joined:
            # Remember the original nodes, because --initial-cluster must keep listing them.
            self.manifest = dataclasses.replace(self.manifest, lost=(*self.manifest.lost, node))
        self._save()

    def exclude_lost_nodes(self) -> list[str]:
        """Drop the nodes that ``kvorum-server recover --force-new-cluster`` excluded.

        Return their names. Raise Stop if one of them is still running.
        """
        left_out = []
        running = self.running()
        for survivor in self.manifest.nodes:
            names = read_lost_nodes(self.directory / survivor.name)
            lost = [node for node in self.manifest.nodes if node.name in names]
            for node in lost:
                if node in running:
                    raise Stop(
                        Exit.REFUSED,
                        f"{node.name} is running with data from before the recovery of "
                        f"{survivor.name}: stop it with 'kvorum down{self.data_option}', then try "
                        "again",
                    )
                self._move_aside(node, "lost")
                self.manifest = dataclasses.replace(self.manifest, lost=(*self.manifest.lost, node))
                left_out.append(node.name)
            if names:
                self._save()
                forget_lost_nodes(self.directory / survivor.name)
        return left_out

    def _move_aside(self, node: ManifestNode, reason: str) -> None:
        """Drop `node` from the manifest, and rename its directory to ``NODE.REASON-NUMBER``."""
        data = self.directory / node.name
        number = 1
        while (aside := self.directory / f"{node.name}.{reason}-{number}").exists():
            number += 1
        if data.exists():
            data.rename(aside)
        self._pid_file(node.name).unlink(missing_ok=True)
        nodes = tuple(other for other in self.manifest.nodes if other.name != node.name)
        self.manifest = dataclasses.replace(self.manifest, nodes=nodes)

    def has_left(self, name: str) -> bool:
        """Return whether the child `name` has exited with 0, as a removed member does."""
        return self._return_code(name) == 0

    def killed_by(self, name: str) -> int | None:
        """Return the signal that killed the node `name`, if it is a child of this process."""
        code = self._return_code(name)
        return -code if code is not None and code < 0 else None

    def _return_code(self, name: str) -> int | None:
        pid = self.pid_of(name)
        return next((child.poll() for child in self._children if child.pid == pid), None)

    def refresh(self) -> None:
        """Reload ``cluster.json``, because ``kvorum grow`` may have added nodes."""
        self.manifest = load_manifest(self.directory) or self.manifest

    def start(self, nodes: Iterable[ManifestNode]) -> None:
        """Start `nodes` and write their PID files. Raise Stop on failure."""
        chosen = list(nodes)
        require_server()
        for node in chosen:
            require_port(node.address)
            if self.manifest.dns:
                require_port(node.dns_address)
        try:
            make_ignored(self.directory, 0o700)
            self._certify()
            self._save()
            for node in chosen:
                self._spawn(node)
        except OSError as error:
            raise _cannot_write(self.directory, error) from None

    def _certify(self) -> None:
        """Issue missing certificates and write ``client.env``. Without TLS, delete that file."""
        tls = self.tls
        if not tls:
            self.client_file.unlink(missing_ok=True)
            return
        from kvorum_cli.local.credentials import certify

        certify(self.directory, [node.name for node in self.manifest.nodes])
        variables = Settings(
            endpoints=self.manifest.endpoints,
            tls_ca=Path(tls.ca),
            tls_certificate=Path(tls.certificate),
            tls_key=Path(tls.key),
        ).variables
        lines = [f"export {name}={as_typed(value)}" for name, value in variables.items()]
        _replace(self.client_file, "\n".join(lines))

    async def stop(self, nodes: Sequence[ManifestNode] | None = None) -> list[str]:
        """Stop `nodes` (default: all) with SIGTERM. Return the names of any that needed SIGKILL."""
        self.refresh()
        names = {node.name for node in (self.manifest.nodes if nodes is None else nodes)}

        def running() -> dict[str, set[int]]:
            return {name: pids for name, pids in self.processes().items() if name in names}

        _signal(running(), signal.SIGTERM)
        deadline = asyncio.get_running_loop().time() + STOP_SECONDS
        while (left := running()) and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(STOP_POLL_SECONDS)
        _signal(left, signal.SIGKILL)
        while running():
            await asyncio.sleep(STOP_POLL_SECONDS)
        for name in names:
            self._pid_file(name).unlink(missing_ok=True)
        return [node.name for node in self.manifest.nodes if node.name in left]

    def log_of(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def pid_of(self, name: str) -> int | None:
        try:
            return int(self._pid_file(name).read_text(encoding="ascii"))
        except OSError, ValueError:
            return None

    def last_log_line(self, name: str) -> str:
        """Return the node's last log line, truncated and without ANSI escapes."""
        try:
            with self.log_of(name).open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
                tail = log.read().decode(errors="replace")
        except OSError:
            return ""
        lines = [words for line in _ANSI.sub("", tail).splitlines() if (words := line.split())]
        return " ".join(lines[-1])[:LOG_LINE_LENGTH_MAX] if lines else ""

    # --- Processes ---

    def _pid_file(self, name: str) -> Path:
        return self.directory / f"{name}.pid"

    def _spawn(self, node: ManifestNode) -> None:
        log = self.log_of(node.name)
        with suppress(FileNotFoundError):
            if log.stat().st_size > LOG_BYTES_MAX:
                log.replace(log.with_suffix(".log.old"))
        environment = server_environment() | {"PYTHONUNBUFFERED": "1"}
        for name in ("KVORUM_ADVERTISE", *TLS_VARIABLES.values()):  # not meant for the nodes
            environment.pop(name, None)
        with open(log, "ab", opener=private_opener) as output:
            child = subprocess.Popen(
                self.command_of(node),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )
        self._children.append(child)
        _replace(self._pid_file(node.name), str(child.pid))

    def command_of(self, node: ManifestNode) -> list[str]:
        start = [*require_server(), "--name", node.name, *self._identifying_arguments(node)]
        if self.manifest.dns:
            start += ["--dns-listen", node.dns_address]
        if self.manifest.dashboard_editing:
            start += ["--dashboard-editing", self.manifest.dashboard_editing]
        if self.manifest.tls:
            from kvorum_cli.local.credentials import files_of_node

            files = files_of_node(self.directory, node.name)
            start += ["--tls-ca", str(files.ca), "--tls-certificate", str(files.certificate)]
            start += ["--tls-key", str(files.key)]
        if node.joined:
            others = (other.address for other in self.manifest.nodes if other.name != node.name)
            return [*start, "--join", ",".join(others)]
        return [
            *start,
            *("--initial-cluster", self.manifest.initial_cluster),
            *("--partitions", str(self.manifest.partitions)),
            *("--replicas", str(self.manifest.replicas)),
            *("--consensus", self.manifest.consensus),
            *("--write-quorum", str(self.manifest.write_quorum)),
        ]

    def _identifying_arguments(self, node: ManifestNode) -> tuple[str, ...]:
        data = str((self.directory / node.name).absolute())
        return "--data", data, "--listen", node.address

    def _is_process_of(self, node: ManifestNode, pid: int, line: str) -> bool:
        """Return whether the process `pid`, with the command line `line`, runs `node`."""
        # Accept any interpreter path without spaces, and this interpreter's path even with spaces.
        module = f"(?:{re.escape(sys.executable)}|\\S+) -P -m kvorum_server"
        script = "/.*/kvorum-server"  # preceded by the interpreter in its first line
        found = re.match(
            f"({module}|{script}) --name {re.escape(node.name)} "
            f"--data (.*)/{re.escape(node.name)} --listen {re.escape(node.address)}( |$)",
            line,
            re.DOTALL,
        )
        if found is None:
            return False
        # Resolve the path in the process's root, because a container has its own file system.
        root = f"/proc/{pid}/root"
        place = f"{root}{found[2]}" if os.access(f"{root}/", os.X_OK) else found[2]
        try:
            # Compare directories, not strings: --data may be a different path to the same place.
            return os.path.samefile(place or "/", self.directory)
        except OSError:
            return False

    def _has_data(self) -> bool:
        """Return whether any node has data or is running. The options can then no longer change."""
        has_data = any((self.directory / node.name).exists() for node in self.manifest.nodes)
        return has_data or bool(self.running())

    def _save(self) -> None:
        content = json.dumps({"format": FORMAT, **dataclasses.asdict(self.manifest)}, indent=2)
        _replace(self.directory / MANIFEST, content)


def load_manifest(directory: Path) -> Manifest | None:
    """Load ``cluster.json``, or return None if it does not exist. Raise Stop if it is invalid."""
    path = directory / MANIFEST
    try:
        content = json.loads(path.read_bytes())
        if content["format"] != FORMAT:
            raise Stop(
                Exit.REFUSED,
                f"the cluster manifest {path} has format version {content['format']}, but this "
                f"kvorum supports only version {FORMAT}: use the kvorum release that wrote the "
                "file",
            )
        return Manifest(
            tuple(map(_node_of, content["nodes"])),
            int(content["partitions"]),
            int(content["replicas"]),
            str(content["consensus"]),
            int(content.get("write_quorum", 0)),
            bool(content.get("dns", False)),
            bool(content.get("tls", False)),
            tuple(map(_node_of, content.get("lost", []))),
            str(content.get("dashboard_editing", "")),
        )
    except FileNotFoundError:
        return None
    except OSError as error:
        raise Stop(Exit.REFUSED, f"cannot read {path}: {error.strerror}") from None
    except ValueError, KeyError, TypeError:
        raise Stop(
            Exit.REFUSED,
            f"{path} is not a valid cluster manifest: restore it, or choose another --data",
        ) from None


def _node_of(fields: dict[str, object]) -> ManifestNode:
    return ManifestNode(
        str(fields["name"]), str(fields["address"]), bool(fields.get("joined", False))
    )


def _replace(path: Path, content: str) -> None:
    write_durably(path, f"{content}\n".encode())


def lock_directory(directory: Path) -> ExitStack:
    """Create and lock `directory`, waiting for other ``kvorum up`` or ``kvorum down`` commands.

    Closing the returned stack releases the lock. Raise Stop on failure.
    """
    require_unix("running nodes")
    import fcntl  # Windows does not have this module

    with ExitStack() as stack:
        try:
            is_new = not directory.exists()
            make_ignored(directory, 0o700)
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            if is_new:
                stack.callback(remove_if_unused, directory)  # in case the command fails early
        except OSError as error:
            raise _cannot_write(directory, error) from None
        with suppress(OSError):  # some file systems do not support locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        return stack.pop_all()


def _cannot_write(directory: Path, error: OSError) -> Stop:
    return Stop(Exit.REFUSED, f"cannot write {error.filename or directory}: {error.strerror}")


def _signal(processes: dict[str, set[int]], number: signal.Signals) -> None:
    for pid in set().union(*processes.values()):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def command_lines() -> dict[int, str]:
    """Return the space-joined command line of every process, by PID."""
    if Path("/proc/self/cmdline").exists():
        lines = {}
        for name in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):  # the process has exited
                words = Path(f"/proc/{name}/cmdline").read_bytes()
                lines[int(name)] = os.fsdecode(words).replace("\0", " ")
        return lines
    found = subprocess.run(
        ["ps", "-A", "-ww", "-o", "pid=,command="], capture_output=True, check=False
    )
    rows = (line.split(None, 1) for line in os.fsdecode(found.stdout).splitlines())
    return {int(row[0]): row[1] for row in rows if len(row) == 2}


def require_server() -> list[str]:
    """Return the command that runs the server, in `server_environment`. Raise Stop without one."""
    require_unix("running nodes")
    try:
        return server_command()
    except ServerNotFound as error:
        raise Stop(Exit.REFUSED, str(error)) from None


def require_port(address: str) -> None:
    """Raise Stop if `address` cannot be bound."""
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, int(port)))
        except OSError as error:
            raise Stop(
                Exit.REFUSED,
                f"cannot listen on {address}: {(error.strerror or 'refused').lower()}; stop the "
                "process that uses it, or create a new cluster with another --base-port and --data",
            ) from None
