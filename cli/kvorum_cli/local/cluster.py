"""A cluster of node processes on this machine: what ``kvorum up`` starts and ``kvorum down`` ends.

    kvorum-data/cluster.json    which nodes there are, and their addresses
    kvorum-data/n1/             the data directory of a node; only the node touches it
    kvorum-data/n1.log, n1.pid  what the node prints; its process id, until it is stopped
    kvorum-data/certificates/   with TLS: its CA, and what that has signed
    kvorum-data/client.env      with TLS: the variables for a shell

Running nodes are found by their command lines, which name the data directory. The process ids in
files are for people: they may be missing, or belong to somebody else by then.
"""

from __future__ import annotations

import asyncio
import dataclasses
import fcntl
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
from typing import TYPE_CHECKING, Literal

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import DATA_DEFAULT, TLS_VARIABLES, Settings
from kvorum_cli.views.output import as_typed
from kvorum_proto.agreement import PROTOCOL_DEFAULT, flaw_in_write_quorum
from kvorum_proto.lost_nodes import forget_lost_nodes, read_lost_nodes
from kvorum_proto.server_extra import flaw_in_installation
from kvorum_proto.user_files import private_opener

if TYPE_CHECKING:
    from kvorum import TLS

MANIFEST = "cluster.json"
FORMAT = 1
HOST = "127.0.0.1"
PORT_MAX = 65_535
NODES_DEFAULT = 3
BASE_PORT_DEFAULT = 7400
REPLICAS_DEFAULT = 3
STOP_SECONDS = 6.0
STOP_POLL_SECONDS = 0.05
DNS_PORT_DISTANCE = 53
"""The port on which a node answers DNS lies so far above its own: 7453 for 7400."""
LOG_BYTES_MAX = 16 << 20
LOG_TAIL_BYTES = 4096
LOG_LINE_LENGTH_MAX = 300
_ANSI = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A node of the cluster. One that ``joined`` came when the cluster was there already."""

    name: str
    address: str
    joined: bool = False

    @property
    def dns_address(self) -> str:
        """Where it answers DNS, if it does."""
        host, _, port = self.address.rpartition(":")
        return f"{host}:{int(port) + DNS_PORT_DISTANCE}"


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a directory remembers of its cluster."""

    nodes: tuple[LocalNode, ...]
    partitions: int = 1
    replicas: int = REPLICAS_DEFAULT
    consensus: str = PROTOCOL_DEFAULT
    write_quorum: int = 0
    dns: bool = False
    """Whether the nodes answer DNS. Once they do, they go on doing so."""
    tls: bool = False
    """Whether the nodes speak TLS, until the next ``up`` says otherwise."""
    lost: tuple[LocalNode, ...] = ()
    """Nodes that the cluster was recovered without, and founders that were removed from it: their
    data must never be started again.
    """

    @property
    def initial_cluster(self) -> str:
        """The text that founds the cluster; at every start it names the same nodes."""
        founders = (node for node in (*self.nodes, *self.lost) if not node.joined)
        return ",".join(f"{node.name}={node.address}" for node in founders)

    @property
    def endpoints(self) -> str:
        """Where clients find it."""
        return ",".join(node.address for node in self.nodes)

    def with_dns(self) -> Manifest:
        """With nodes that answer DNS. Raises Stop."""
        last_port = max(int(node.dns_address.rpartition(":")[2]) for node in self.nodes)
        if last_port > PORT_MAX:
            raise Stop(Exit.USAGE, f"the ports for --dns go beyond port {PORT_MAX}")
        return dataclasses.replace(self, dns=True)

    def grown(self, nodes: int) -> Manifest:
        """With so many nodes; new ones listen on the next ports. Raises Stop."""
        known = (*self.nodes, *self.lost)
        last = max(int(node.name.removeprefix("n")) for node in known)
        last_port = max(int(node.address.rpartition(":")[2]) for node in known)
        missing = nodes - len(self.nodes)
        if last_port + missing > PORT_MAX:
            raise Stop(Exit.USAGE, f"{missing} more nodes go beyond port {PORT_MAX}")
        new = (
            LocalNode(f"n{last + number}", f"{HOST}:{last_port + number}", joined=True)
            for number in range(1, missing + 1)
        )
        return dataclasses.replace(self, nodes=(*self.nodes, *new))


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What the command line asks for; None = what is there, or the default."""

    nodes: int | None = None
    base_port: int | None = None
    partitions: int | None = None
    replicas: int | None = None
    consensus: str | None = None
    write_quorum: int | None = None
    dns: bool = False
    tls: bool | None = None

    def manifest(self) -> Manifest:
        """A new cluster as wanted. Raises Stop for what cannot be."""
        nodes = self.nodes or NODES_DEFAULT
        base_port = self.base_port or BASE_PORT_DEFAULT
        if base_port + nodes - 1 > PORT_MAX:
            raise Stop(Exit.USAGE, f"{nodes} nodes from port {base_port} go beyond port {PORT_MAX}")
        if self.replicas is not None and self.replicas > nodes:
            raise Stop(
                Exit.USAGE, f"{nodes} nodes cannot hold {self.replicas} replicas of anything"
            )
        replicas = self.replicas or min(REPLICAS_DEFAULT, nodes)
        protocol = self.consensus or PROTOCOL_DEFAULT
        write_quorum = self.write_quorum or 0
        flaw = flaw_in_write_quorum(write_quorum, replicas=replicas, protocol=protocol)
        if flaw:
            raise Stop(Exit.USAGE, flaw)
        return Manifest(
            tuple(
                LocalNode(f"n{number + 1}", f"{HOST}:{base_port + number}")
                for number in range(nodes)
            ),
            self.partitions or 1,
            replicas,
            protocol,
            write_quorum,
        )

    def check(self, present: Manifest, directory: Path) -> None:
        """Raises Stop when a cluster that exists is not what is wanted: it can only grow."""
        if self.nodes is not None and self.nodes > len(present.nodes):
            raise Stop(
                Exit.USAGE,
                f"the cluster in {directory} has {len(present.nodes)} nodes: start it without "
                f"--nodes, then 'kvorum grow {self.nodes}' adds some",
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
                    f"the cluster in {directory} was made with {option} {found}, not {wanted}: "
                    f"leave out {option}, or choose another --data",
                )


class LocalCluster:
    """The cluster of one directory."""

    def __init__(self, directory: Path, manifest: Manifest) -> None:
        assert manifest.nodes, "a cluster has nodes"
        self.directory = directory
        self.manifest = manifest
        self._children: list[subprocess.Popen[bytes]] = []

    @property
    def data_option(self) -> str:
        """What to add to ``kvorum up`` or ``kvorum down`` to mean this cluster."""
        return "" if self.directory == Path(DATA_DEFAULT) else f" --data {as_typed(self.directory)}"

    @classmethod
    def prepare(cls, directory: Path, wanted: Wanted) -> LocalCluster:
        """The cluster of a directory, new or not, started by nobody yet. Raises Stop."""
        manifest = load_manifest(directory)
        if manifest is None or not cls(directory, manifest)._has_data():
            manifest = wanted.manifest()
            foreign = [node.name for node in manifest.nodes if (directory / node.name).exists()]
            if foreign:
                raise Stop(
                    Exit.REFUSED,
                    f"{directory} holds {', '.join(foreign)} but no {MANIFEST}: "
                    "choose another --data, or move these away",
                )
        else:
            wanted.check(manifest, directory)
        if wanted.tls is not None and wanted.tls != manifest.tls:
            cls(directory, manifest)._require_stopped("with" if wanted.tls else "without")
            manifest = dataclasses.replace(manifest, tls=wanted.tls)
        return cls(directory, manifest.with_dns() if wanted.dns else manifest)

    @classmethod
    def find(cls, directory: Path) -> LocalCluster:
        """The cluster that a directory remembers. Raises Stop when there is none."""
        manifest = load_manifest(directory)
        if manifest is None:
            raise Stop(Exit.NOT_FOUND, f"{directory} holds no cluster of 'kvorum up'")
        return cls(directory, manifest)

    def _require_stopped(self, how: str) -> None:
        if self.running():
            raise Stop(
                Exit.REFUSED,
                f"the cluster in {self.directory} runs, and all its nodes change together: "
                f"'kvorum down{self.data_option}' stops it, then start it {how} TLS",
            )

    @property
    def tls(self) -> TLS | Literal[False]:
        """How its clients speak TLS, if they have to."""
        if not self.manifest.tls:
            return False
        from kvorum import TLS
        from kvorum_cli.local.credentials import files_of_user

        files = files_of_user(self.directory)
        return TLS(files.ca, files.certificate, files.key)

    @property
    def client_file(self) -> Path:
        """What a shell reads to become a client of a cluster that speaks TLS."""
        return self.directory.absolute() / "client.env"

    def record(self) -> None:
        """Writes down which cluster the directory holds, for the first ``up``. Raises OSError."""
        self._save()

    def running(self) -> list[LocalNode]:
        """The nodes that live, whoever started them; reaps our own that do not."""
        processes = self.processes()
        return [node for node in self.manifest.nodes if node.name in processes]

    def processes(self) -> dict[str, set[int]]:
        """The process of each node that lives; two while one finds out that it comes too late.

        Our own children are known: a process that has just begun has no command line yet.
        """
        alive = {child.pid for child in self._children if child.poll() is None}
        lines = command_lines()
        processes = {
            node.name: {pid for pid, line in lines.items() if self._is_process_of(node, pid, line)}
            | (alive & {self.pid_of(node.name)})
            for node in self.manifest.nodes
        }
        return {name: pids for name, pids in processes.items() if pids}

    def grow(self, nodes: int, newcomers: Iterable[LocalNode]) -> None:
        """There are so many nodes now; starts the newcomers that do not run. Raises Stop."""
        self.manifest = self.manifest.grown(nodes)
        running = {node.name for node in self.running()}
        self.start(node for node in newcomers if node.name not in running)

    def forget(self, node: LocalNode) -> None:
        """A node was removed from the cluster. Its name is free if it had joined; the founders stay
        in the text that founded the cluster.
        """
        self._set_aside(node, "removed")
        if not node.joined:
            self.manifest = dataclasses.replace(self.manifest, lost=(*self.manifest.lost, node))
        self._save()

    def leave_out_lost(self) -> list[str]:
        """After a recovery: the nodes without which it was made do not start again; their names.

        Raises Stop while one of them runs.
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
                        f"{node.name} runs on the data of a cluster that {survivor.name} was "
                        f"recovered from: 'kvorum down{self.data_option}' stops it",
                    )
                self._set_aside(node, "lost")
                self.manifest = dataclasses.replace(self.manifest, lost=(*self.manifest.lost, node))
                left_out.append(node.name)
            if names:
                self._save()
                forget_lost_nodes(self.directory / survivor.name)
        return left_out

    def _set_aside(self, node: LocalNode, why: str) -> None:
        """A node is there no more, and its data of no use."""
        data = self.directory / node.name
        number = 1
        while (aside := self.directory / f"{node.name}.{why}-{number}").exists():
            number += 1
        if data.exists():
            data.rename(aside)
        self._pid_file(node.name).unlink(missing_ok=True)
        nodes = tuple(one for one in self.manifest.nodes if one.name != node.name)
        self.manifest = dataclasses.replace(self.manifest, nodes=nodes)

    def has_left(self, name: str) -> bool:
        """Whether a node that we have started ended by itself and in order: it was removed."""
        pid = self.pid_of(name)
        return any(child.pid == pid and child.poll() == 0 for child in self._children)

    def refresh(self) -> None:
        """Takes over what others have written: ``grow`` may have added nodes."""
        self.manifest = load_manifest(self.directory) or self.manifest

    def start(self, nodes: Iterable[LocalNode]) -> None:
        """Starts nodes and remembers their pids. Raises Stop when that cannot be."""
        chosen = list(nodes)
        require_server()
        for node in chosen:
            require_port(node.address)
            if self.manifest.dns:
                require_port(node.dns_address)
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._certify()
            self._save()
            for node in chosen:
                self._spawn(node)
        except OSError as error:
            raise _cannot_write(self.directory, error) from None

    def _certify(self) -> None:
        """Makes the certificates that are missing, and tells shells where they are."""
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

    async def stop(self, nodes: Sequence[LocalNode] | None = None) -> list[str]:
        """Ends these nodes, or all, if they run; the names of those that had to be killed."""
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
        """The file with everything that a node has printed."""
        return self.directory / f"{name}.log"

    def pid_of(self, name: str) -> int | None:
        """The process that was started last for a node; None when it was stopped since."""
        try:
            return int(self._pid_file(name).read_text(encoding="ascii"))
        except (OSError, ValueError):
            return None

    def last_words(self, name: str) -> str:
        """The last line that a node has printed, as far as a terminal should see it."""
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

    def _spawn(self, node: LocalNode) -> None:
        log = self.log_of(node.name)
        with suppress(FileNotFoundError):
            if log.stat().st_size > LOG_BYTES_MAX:
                log.replace(log.with_suffix(".log.old"))
        environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
        for name in ("KVORUM_ADVERTISE", *TLS_VARIABLES.values()):  # ours, and not the nodes'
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

    def command_of(self, node: LocalNode) -> list[str]:
        """How a node is started; ``-P``: modules in the working directory do not concern it."""
        start = [sys.executable, "-P", "-m", "kvorum_server", "--name", node.name]
        start += self._mark_of(node)
        if self.manifest.dns:
            start += ["--dns-listen", node.dns_address]
        if self.manifest.tls:
            from kvorum_cli.local.credentials import files_of_node

            files = files_of_node(self.directory, node.name)
            start += ["--tls-ca", str(files.ca), "--tls-certificate", str(files.certificate)]
            start += ["--tls-key", str(files.key)]
        if node.joined:
            others = (one.address for one in self.manifest.nodes if one.name != node.name)
            return [*start, "--join", ",".join(others)]
        return [
            *start,
            *("--initial-cluster", self.manifest.initial_cluster),
            *("--partitions", str(self.manifest.partitions)),
            *("--replicas", str(self.manifest.replicas)),
            *("--consensus", self.manifest.consensus),
            *("--write-quorum", str(self.manifest.write_quorum)),
        ]

    def _mark_of(self, node: LocalNode) -> tuple[str, ...]:
        """The part of a command line that no other process has."""
        data = str((self.directory / node.name).absolute())
        return "--data", data, "--listen", node.address

    def _is_process_of(self, node: LocalNode, pid: int, line: str) -> bool:
        """Whether a command line is that of a node here, by whatever name of the directory."""
        start = f"{re.escape(sys.executable)}|\\S+"
        found = re.match(
            f"({start}) -P -m kvorum_server --name {re.escape(node.name)} "
            f"--data (.*)/{re.escape(node.name)} --listen {re.escape(node.address)}( |$)",
            line,
            re.DOTALL,
        )
        if found is None:
            return False
        # A container may have a directory of that name, too, and means another one.
        root = f"/proc/{pid}/root"
        place = f"{root}{found[2]}" if os.access(f"{root}/", os.X_OK) else found[2]
        try:
            return os.path.samefile(place or "/", self.directory)
        except OSError:
            return False

    def _has_data(self) -> bool:
        """Whether a node keeps data or is about to: before, a first attempt may be corrected."""
        has_data = any((self.directory / node.name).exists() for node in self.manifest.nodes)
        return has_data or bool(self.running())

    def _save(self) -> None:
        content = json.dumps({"format": FORMAT, **dataclasses.asdict(self.manifest)}, indent=2)
        _replace(self.directory / MANIFEST, content)


def load_manifest(directory: Path) -> Manifest | None:
    """What a directory remembers, None when it holds no cluster. Raises Stop."""
    path = directory / MANIFEST
    try:
        content = json.loads(path.read_bytes())
        if content["format"] != FORMAT:
            raise Stop(
                Exit.REFUSED,
                f"{path} has format {content['format']}, this kvorum knows {FORMAT}: "
                "use the version that wrote it",
            )
        nodes, lost = (
            tuple(
                LocalNode(
                    str(node["name"]),
                    str(node["address"]),
                    bool(node.get("joined", False)),
                )
                for node in found
            )
            for found in (content["nodes"], content.get("lost", []))
        )
        return Manifest(
            nodes,
            int(content["partitions"]),
            int(content["replicas"]),
            str(content["consensus"]),
            int(content.get("write_quorum", 0)),
            bool(content.get("dns", False)),
            bool(content.get("tls", False)),
            lost,
        )
    except FileNotFoundError:
        return None
    except OSError as error:
        raise Stop(Exit.REFUSED, f"cannot read {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError):
        raise Stop(
            Exit.REFUSED,
            f"{path} is not what 'kvorum up' wrote: restore it, or choose another --data",
        ) from None


def _replace(path: Path, content: str) -> None:
    """Writes a file such that it is never seen half written."""
    fresh = path.with_name(f"{path.name}.new")
    with open(fresh, "w", encoding="utf-8", opener=private_opener) as file:
        file.write(content + "\n")
        file.flush()
        os.fsync(file.fileno())
    fresh.replace(path)


def lock_directory(directory: Path) -> ExitStack:
    """Waits until no other ``up`` or ``down`` looks at a directory, which is made if there is none;
    closing the answer lets the next one in. Raises Stop.
    """
    with ExitStack() as turn:
        try:
            is_new = not directory.exists()
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(directory, os.O_RDONLY)
            turn.callback(os.close, descriptor)
            if is_new:
                turn.callback(_remove_empty, directory)
        except OSError as error:
            raise _cannot_write(directory, error) from None
        with suppress(OSError):  # some file systems know no locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        return turn.pop_all()


def _remove_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


def _cannot_write(directory: Path, error: OSError) -> Stop:
    return Stop(Exit.REFUSED, f"cannot write {error.filename or directory}: {error.strerror}")


def _signal(processes: dict[str, set[int]], number: signal.Signals) -> None:
    for pid in set().union(*processes.values()):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def command_lines() -> dict[int, str]:
    """The command lines of all processes, their words joined by spaces."""
    if Path("/proc/self/cmdline").exists():
        lines = {}
        for name in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):  # it has ended
                words = Path(f"/proc/{name}/cmdline").read_bytes()
                lines[int(name)] = os.fsdecode(words).replace("\0", " ")
        return lines
    found = subprocess.run(
        ["ps", "-A", "-ww", "-o", "pid=,command="], capture_output=True, check=False
    )
    rows = (line.split(None, 1) for line in os.fsdecode(found.stdout).splitlines())
    return {int(row[0]): row[1] for row in rows if len(row) == 2}


def require_server() -> None:
    """Raises Stop when the node is not installed: plain kvorum is client and CLI."""
    if flaw := flaw_in_installation():
        raise Stop(Exit.REFUSED, flaw)


def require_port(address: str) -> None:
    """Raises Stop when somebody listens on an address, or nobody may."""
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, int(port)))
        except OSError as error:
            raise Stop(
                Exit.REFUSED,
                f"cannot listen on {address}: {(error.strerror or 'refused').lower()}; stop what "
                "listens there, or give another --base-port to a new --data",
            ) from None
