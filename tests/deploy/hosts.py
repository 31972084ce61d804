"""Hosts on which a test can type the commands of the deployment guide.

A host has its own network namespace, ``/etc``, ``/opt``, ``/root`` and ``/var``. The scripts in
``stand_ins`` replace ssh, scp and the running systemd. pip installs a real wheel, but finds the
dependencies in this environment instead of downloading them.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.chaos.network import batch, command, remove_namespace, sweep
from tests.chaos.topology import NAME_PREFIX
from tests.deploy.tools import run
from tests.kit.docs import ROOT

COMMAND_SECONDS_MAX = 300
STATE = "var/lib/stand-in"
"""The directory in which the stand-in for systemctl keeps the service's log and process ID."""


class Host:
    """A machine with one address. Its root shell keeps exported variables between commands."""

    def __init__(self, network: Hosts, address: str) -> None:
        self.address = address
        self.files = network.directory / address
        self._log = network.directory / "operator.log"
        for name in ("root", "var/lib", "var/tmp", *(f"opt/{name}" for name in network.mounts)):
            (self.files / name).mkdir(parents=True)
        shutil.copytree("/etc", self.files / "etc", symlinks=True, ignore=_kvorum_files)
        mounts = [(source, self.files / "opt" / name) for name, source in network.mounts.items()]
        # These sources are relative, because an earlier mount may hide their absolute paths.
        mounts += [(Path(name), Path("/", name)) for name in ("etc", "opt", "var", "root")]
        variables = {
            "HOME": "/root",
            "PATH": "/opt/tools:/opt/python/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "LD_LIBRARY_PATH": "/opt/python/lib",
            "PYTHONPATH": "/opt/dependencies",
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_INDEX": "1",
            "NO_COLOR": "1",
            "HOSTS_OUTSIDE": f"/proc/{os.getpid()}/ns/mnt",
            "HOSTS_DIRECTORY": str(network.directory),
        }
        inside = [
            shlex.join(["cd", str(self.files)]),
            *(shlex.join(["mount", "-c", "--rbind", str(one), str(two)]) for one, two in mounts),
            "cd /root",
            shlex.join(["export", *map("=".join, variables.items())]),
            'exec bash -euc "$0"',
        ]
        enter = [shutil.which("ip"), "netns", "exec", network.namespace(address)]
        enter += ["/bin/sh", "-ec", "\n".join(inside)]
        (self.files / "enter").write_text(f'#!/bin/sh\nexec {shlex.join(enter)} "$1"\n')
        (self.files / "enter").chmod(0o755)
        (self.files / "root/.shell").touch()

    def start(self, script: str) -> subprocess.Popen[str]:
        """Start `script` in root's shell, with one pipe for its output and its errors."""
        return subprocess.Popen(
            [self.files / "enter", f". /root/.shell\n{script}"],
            env={},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def sh(self, script: str, code: int = 0) -> str:
        """Run `script`, check its exit code, and return its output."""
        with self.start(f"{script}\nexport -p >/root/.shell") as process:
            try:
                output, _ = process.communicate(timeout=COMMAND_SECONDS_MAX)
            finally:
                process.kill()
        transcript = f"{self.address}# {script}\n{output}"
        with self._log.open("a") as log:
            log.write(transcript)
        assert process.returncode == code, f"exit code {process.returncode}\n{transcript}"
        return output

    @property
    def node_process(self) -> int | None:
        file = self.files / STATE / "pid"
        return int(file.read_text()) if file.exists() else None


def _kvorum_files(directory: str, names: list[str]) -> list[str]:
    return [name for name in names if name.startswith("kvorum")]


class Hosts:
    """The hosts of one network, and the directories that they share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.namespaces: list[str] = []
        self.wheel = _build_wheel(directory / "dist")
        self.mounts = {
            "python": Path(sys.base_prefix),
            "environment": Path(sysconfig.get_path("purelib")),
            "dependencies": _link_dependencies(directory / "dependencies"),
            "tools": Path(__file__).parent / "stand_ins",
            "client": _unpack_client(self.wheel, directory / "client"),
        }

    def namespace(self, name: str) -> str:
        return f"{NAME_PREFIX}-{os.getpid()}-{name}"

    def add_namespace(self, name: str) -> str:
        self.namespaces.append(self.namespace(name))
        command(["ip", "netns", "add", self.namespace(name)])
        return self.namespace(name)

    def add(self, address: str) -> Host:
        """Add a machine that has only Python."""
        own = self.add_namespace(address)
        port = f"port{address.rpartition('.')[2]}"
        link = f"link add {port} type veth peer name eth0 netns {own}"
        batch([link, f"link set {port} master br0 up"], self.namespace("switch"))
        batch([f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up"], own)
        return Host(self, address)

    def add_client(self, address: str) -> Host:
        """Add a machine that has the command line and the client library."""
        host = self.add(address)
        host.sh("export PATH=$PATH:/opt/client/bin PYTHONPATH=$PYTHONPATH:/opt/client")
        return host


@contextmanager
def hosts(directory: Path) -> Iterator[Hosts]:
    """Create a network. Its removal kills all processes of its hosts."""
    sweep()
    network = Hosts(directory)
    try:
        switch = network.add_namespace("switch")
        batch(["link add br0 type bridge", "link set br0 up"], switch)
        yield network
    finally:
        for namespace in network.namespaces:
            remove_namespace(namespace)


def _build_wheel(directory: Path) -> Path:
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory]
    run("env", "KVORUM_COMPILE=0", *build, cwd=ROOT)
    (wheel,) = directory.glob("*.whl")
    return wheel


def _link_dependencies(directory: Path) -> Path:
    """Link to all packages of this environment except kvorum and pip, as a host sees them."""
    directory.mkdir()
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if "kvorum" not in package.name and not package.name.startswith("pip"):
            (directory / package.name).symlink_to(f"/opt/environment/{package.name}")
    return directory


def _unpack_client(wheel: Path, directory: Path) -> Path:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)
    shutil.rmtree(directory / "kvorum_server")
    program = directory / "bin/kvorum"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\nexec python3.14 -m kvorum "$@"\n')
    program.chmod(0o755)
    return directory
