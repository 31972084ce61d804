"""The systemd files: validation by systemd's tools, and nodes started as the unit specifies.

The nodes run as the unit's user, without capabilities, and with the unit's directories and limits.
"""

import dataclasses
import os
import re
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from kvorum import TLS
from kvorum_server.config import Config
from kvorum_server.options import load
from tests.chaos.permission import need_mounts
from tests.deploy.tools import DEPLOY, need, need_root, run
from tests.kit.certificates import Authority
from tests.kit.cluster import PATIENCE_SECONDS, Cluster
from tests.unit.project.test_docs import ROOT

SYSTEMD = DEPLOY / "systemd"
EXPOSURE_MAX = 2.5
INSTALLED = "/opt/kvorum"
CONFIG = "/etc/kvorum/kvorum.toml"

SANDBOX = """
mount --bind "$1" /var/lib
mount -t tmpfs tmpfs /opt
mkdir /opt/kvorum /opt/source
mount --bind "$2" /opt/kvorum
mount --bind "$3" /opt/source
shift 3
exec "$@"
"""
"""A script that mounts the unit's directories inside a private mount namespace."""


def settings(unit: str) -> dict[str, str]:
    """Return the last value of each setting in `unit`."""
    return dict(re.findall(r"^(\w+)=(.*)$", (SYSTEMD / unit).read_text(), re.MULTILINE))


def test_units_pass_systemd_analyze_verify(tmp_path: Path) -> None:
    need("systemd-analyze")
    programs = {name: Path(sys.executable).parent / name for name in ("kvorum", "kvorum-server")}
    for unit in SYSTEMD.glob("kvorum*.[st]*"):
        text = unit.read_text()
        for name, program in programs.items():
            text = re.sub(rf"{INSTALLED}/bin/{name}\b(?!-)", str(program), text)
        (tmp_path / unit.name).write_text(text)
    units = sorted(path for path in tmp_path.iterdir() if path.suffix in {".service", ".timer"})
    assert len(units) == 3
    assert run("systemd-analyze", "verify", *units) == ""


@pytest.mark.parametrize("unit", ["kvorum.service", "kvorum-backup.service"])
def test_units_have_a_low_exposure_score(unit: str) -> None:
    need("systemd-analyze")
    text = run("systemd-analyze", "security", "--offline=true", SYSTEMD / unit)
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", text)
    assert found is not None
    assert float(found[1]) <= EXPOSURE_MAX


def test_unit_timeouts_limits_and_exit_codes_match_the_server() -> None:
    unit = settings("kvorum.service")
    assert int(unit["TimeoutStopSec"].removesuffix("s")) * 1000 > Config().shutdown_grace_ms
    assert int(unit["LimitNOFILE"]) > 2 * Config().client_connections_max
    wrong_option = subprocess.run(
        [sys.executable, "-m", "kvorum_server", "--no-such-option"],
        capture_output=True,
        check=False,
    )
    assert str(wrong_option.returncode) == unit["RestartPreventExitStatus"]


def test_example_configuration_is_valid(tmp_path: Path) -> None:
    config = load(["--config", str(SYSTEMD / "kvorum.toml")], {})
    assert f"{config.name}={config.listen}" in config.initial_cluster.split(",")
    assert config.data.parent == Path("/var/lib") / settings("kvorum.service")["StateDirectory"]


class UnitCluster(Cluster):
    """Nodes that are started as the unit specifies, each with its own directories."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        authority = Authority(directory / "certificates")
        user = authority.user("ann")
        self.client_tls = TLS(user.ca, user.certificate, user.key)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.logs = [directory / f"{node.name}.log" for node in self.nodes]
        for node, log in zip(self.nodes, self.logs, strict=True):
            machine = directory / f"machine-{node.name}"
            owner = install(machine)
            config = (SYSTEMD / "kvorum.toml").read_text()
            for key, value in (
                ("name", node.name),
                ("listen", node.address),
                ("initial_cluster", self.initial),
            ):
                config = re.sub(rf"^{key} = .*$", f'{key} = "{value}"', config, flags=re.MULTILINE)
            files = authority.node(node.name)
            for kind, path in dataclasses.asdict(files).items():
                placed = machine / "var/lib/kvorum" / Path(path).name
                shutil.copy(path, placed)
                shutil.chown(placed, int(owner), int(owner))
                here = f'"/{placed.relative_to(machine)}"'
                config = re.sub(rf"^tls_{kind} = .*$", f"tls_{kind} = {here}", config, flags=re.M)
            (machine / "var/lib/kvorum.toml").write_text(config)
            with log.open("wb") as output:
                command = command_of_unit(machine, owner)
                self.processes.append(
                    subprocess.Popen(command, stdout=output, stderr=output, env=environment())
                )

    def end(self) -> None:
        """Kill all nodes."""
        for process in self.processes:
            process.kill()
            process.wait()


def install(machine: Path) -> str:
    """Run systemd-sysusers and systemd-tmpfiles in `machine`; return the user and group ID."""
    (machine / "etc").mkdir(parents=True)
    run("systemd-sysusers", f"--root={machine}", SYSTEMD / "kvorum.sysusers.conf")
    run("systemd-tmpfiles", f"--root={machine}", "--create", SYSTEMD / "kvorum.tmpfiles.conf")
    found = re.search(r"^kvorum:x:(\d+):(\d+):", (machine / "etc/passwd").read_text(), re.MULTILINE)
    assert found is not None
    assert found[1] == found[2]
    state = (machine / "var/lib/kvorum").stat()
    assert (state.st_uid, state.st_mode & 0o777) == (int(found[1]), 0o700)
    return found[1]


def environment() -> dict[str, str]:
    """Return an environment that imports this checkout from a path the unit's user can read."""
    sources = ("client", "server", "cli", "proto")
    kept = {name: value for name, value in os.environ.items() if not name.startswith("KVORUM_")}
    return kept | {"PYTHONPATH": os.pathsep.join(f"/opt/source/{source}" for source in sources)}


def command_of_unit(machine: Path, user: str) -> Sequence[str | Path]:
    """Return ``ExecStart`` wrapped in commands that emulate systemd's setup.

    The file limit is capped at the hard limit, because root cannot always raise it.
    """
    unit = settings("kvorum.service")
    files_max = min(int(unit["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    limits = [f"--nofile={files_max}", f"--core={unit['LimitCORE']}"]
    assert unit["CapabilityBoundingSet"] == unit["AmbientCapabilities"] == ""
    identity = ["--reuid", user, "--regid", user, "--clear-groups"]
    powers = ["--no-new-privs", "--bounding-set=-all", "--inh-caps=-all"]
    start = unit["ExecStart"].replace(CONFIG, "/var/lib/kvorum.toml").split()
    return [
        *("unshare", "--mount", "--propagation", "private"),
        *("sh", "-ec", SANDBOX, "sh", machine / "var/lib", sys.prefix, ROOT),
        *("prlimit", *limits, "setpriv", *identity, *powers, f"{INSTALLED}/bin/python", *start),
    ]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[UnitCluster]:
    """Yield three nodes that were started as the unit specifies."""
    need_root()
    need_mounts()
    need("setpriv", "systemd-sysusers", "systemd-tmpfiles")
    cluster = UnitCluster(tmp_path)
    try:
        yield cluster
    finally:
        cluster.end()


async def test_a_cluster_runs_as_the_units_start_it(machines: UnitCluster) -> None:
    await machines.ready()
    first = machines.processes[0]
    status = Path(f"/proc/{first.pid}/status").read_text()
    assert re.search(r"^CapBnd:\t0+$", status, re.MULTILINE)
    assert not re.search(r"^Uid:\t0\t", status, re.MULTILINE)
    first.terminate()
    assert first.wait(PATIENCE_SECONDS) == 0, machines.logs[0].read_text()
    await machines.ready()
