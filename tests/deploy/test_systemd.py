"""The systemd files: validation by systemd's tools, and nodes started as the unit specifies.

The nodes run as the unit's user, without capabilities, and with the unit's directories and limits.
"""

import asyncio
import dataclasses
import os
import re
import resource
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from string import Template

import pytest

from kvorum import TLS
from kvorum_cli.exits import Exit
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from kvorum_server.transport.open_files import STREAMS_DEFAULT_MAX
from tests.chaos.permission import need_mounts
from tests.deploy.tools import DEPLOY, need, need_root, run
from tests.kit.certificates import Authority
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually, running_cluster
from tests.kit.docs import ROOT

SYSTEMD = DEPLOY / "systemd"
EXPOSURE_MAX = 2.5
INSTALLED = "/opt/kvorum"
PYTHON = f"/opt/python/bin/python{sysconfig.get_python_version()}"
"""The interpreter in the sandbox. Its original path may be in the home directory of root."""
CONFIG = "/etc/kvorum/kvorum.toml"
SANDBOX_CONFIG = "/var/lib/kvorum.toml"

SANDBOX = """
mount --bind "$1" /var/lib
# The sources of these mounts may be in /opt, so replace that directory last.
mkdir -p "$1/../opt" && cd "$1/../opt"
mkdir -p -m 755 kvorum source python && chmod 755 .
mount --bind "$2" kvorum
mount --bind "$3" source
mount --bind "$4" python
mount --rbind . /opt
cd "$OLDPWD"
shift 4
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
    assert len(units) == 4
    assert run("systemd-analyze", "verify", *units) == ""


@pytest.mark.parametrize("unit", sorted(path.name for path in SYSTEMD.glob("*.service")))
def test_units_have_a_low_exposure_score(unit: str) -> None:
    need("systemd-analyze")
    text = run("systemd-analyze", "security", "--offline=true", SYSTEMD / unit)
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", text)
    assert found is not None
    assert float(found[1]) <= EXPOSURE_MAX


def test_unit_timeouts_limits_and_exit_codes_match_the_server() -> None:
    unit = settings("kvorum.service")
    assert int(unit["TimeoutStopSec"].removesuffix("s")) * 1000 > Config().shutdown_grace_ms
    assert int(unit["LimitNOFILE"]) >= 2 * STREAMS_DEFAULT_MAX
    wrong_option = subprocess.run(
        [sys.executable, "-m", "kvorum_server", "--no-such-option"],
        capture_output=True,
        check=False,
    )
    assert str(wrong_option.returncode) == unit["RestartPreventExitStatus"]


def test_backup_unit_retries_for_hours_and_never_blocks_the_next_night() -> None:
    unit = settings("kvorum-backup.service")
    assert unit["Restart"] == "on-failure"
    assert unit["RestartPreventExitStatus"] == str(int(Exit.USAGE))
    retry_hours = int(unit["StartLimitBurst"]) * int(unit["RestartSec"].removesuffix("min")) / 60
    limit_hours = int(unit["StartLimitIntervalSec"].removesuffix("h"))
    assert 2 <= retry_hours < limit_hours < 23


async def test_archive_unit_command_backs_up_and_stops_cleanly(tmp_path: Path) -> None:
    unit = settings("kvorum-archive.service")
    variables = dict(one.split("=") for one in unit["Environment"].split())
    line = Template(unit["ExecStart"]).substitute(variables, ARCHIVE=tmp_path / "archive")
    command = line.replace(INSTALLED, sys.prefix).split()
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        variables["KVORUM_ENDPOINTS"] = cluster.endpoints
        follower = await asyncio.create_subprocess_exec(*command, env=os.environ | variables)

        async def is_archived() -> bool:
            assert follower.returncode is None
            return (await kv.status(cluster.endpoints)).archive_lag_seconds is not None

        try:
            await eventually(is_archived, "the archive is reported")
        finally:
            follower.terminate()
            code = await follower.wait()
        assert code == 0


def test_example_configuration_is_valid(tmp_path: Path) -> None:
    config = load(["--config", str(SYSTEMD / "kvorum.toml")], {})
    assert f"{config.name}={config.listen}" in config.initial_cluster.split(",")
    assert config.data.parent == Path("/var/lib") / settings("kvorum.service")["StateDirectory"]


class UnitCluster(Cluster):
    """Nodes that are started as the unit specifies, each with its own directories."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, count)
        authority = Authority(directory / "certificates")
        user = authority.user("ann")
        self.client_tls = TLS(user.ca, user.certificate, user.key)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.logs = [directory / f"{node.name}.log" for node in self.nodes]
        self.machines = [directory / f"machine-{node.name}" for node in self.nodes]
        self._commands: list[Sequence[str | Path]] = []
        for node, machine in zip(self.nodes, self.machines, strict=True):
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
            (machine / "var/lib/kvorum.toml").write_text(f"{config}replicas = {count}\n")
            self._commands.append(command_of_unit(machine, owner))

    def start(self) -> None:
        """Start all nodes."""
        for command, log in zip(self._commands, self.logs, strict=True):
            with log.open("ab") as output:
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
    packages = sysconfig.get_path("purelib", vars={"base": INSTALLED})
    path = os.pathsep.join([*(f"/opt/source/{source}" for source in sources), packages])
    return kept | {"PYTHONPATH": path, "LD_LIBRARY_PATH": "/opt/python/lib"}


def sandbox(machine: Path) -> Sequence[str | Path]:
    """Return arguments to put before a command to run it in a private mount namespace.

    There, /var/lib comes from the directory `machine`, and kvorum is installed under /opt.
    """
    return [
        *("unshare", "--mount", "--propagation", "private"),
        *("sh", "-ec", SANDBOX, "sh", machine / "var/lib", sys.prefix, ROOT, sys.base_prefix),
    ]


def command_of_unit(machine: Path, user: str) -> Sequence[str | Path]:
    """Return ``ExecStart`` wrapped in commands that emulate systemd's setup.

    The file limit is capped at the hard limit, because root cannot always raise it.
    """
    unit = settings("kvorum.service")
    files_max = min(int(unit["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    limits = [f"--nofile={files_max}", f"--core={unit['LimitCORE']}"]
    assert unit["CapabilityBoundingSet"] == unit["AmbientCapabilities"] == ""
    identity = ["--reuid", user, "--regid", user, "--clear-groups"]
    privilege_options = ["--no-new-privs", "--bounding-set=-all", "--inh-caps=-all"]
    start = unit["ExecStart"].replace(CONFIG, SANDBOX_CONFIG).split()
    return [
        *sandbox(machine),
        *("prlimit", *limits, "setpriv", *identity, *privilege_options, PYTHON, *start),
    ]


@pytest.fixture
def machines(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[UnitCluster]:
    """Yield nodes that were started as the unit specifies: three, or as many as the parameter."""
    need_root()
    need_mounts()
    need("setpriv", "systemd-sysusers", "systemd-tmpfiles")
    cluster = UnitCluster(tmp_path, getattr(request, "param", 3))
    try:
        cluster.start()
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
    assert first.wait(WAIT_TIMEOUT_SECONDS) == 0, machines.logs[0].read_text()
    await machines.ready()


def documented_restore() -> list[str]:
    """Return the commands in the manual's steps for a restore on several machines."""
    page = (ROOT / "docs/operate/backup.md").read_text().replace("\\\n", " ")
    section = page.partition("\n## Restore\n")[2].partition("\n### ")[0]
    return re.findall(r"^ +# (.+)$", section, re.MULTILINE)


def run_as_root_on(machine: Path, commands: Sequence[str], directory: Path) -> None:
    """Run the shell `commands` in `directory`, with the directories and users of `machine`."""
    mounts = []
    for name in ("passwd", "group"):
        merged = machine / name
        merged.write_text((machine / "etc" / name).read_text() + Path("/etc", name).read_text())
        mounts.append(f"mount --bind {merged} /etc/{name}")
    script = "\n".join([*mounts, *commands]).replace(CONFIG, SANDBOX_CONFIG)
    script = script.replace(f"{INSTALLED}/bin/", f"{PYTHON} {INSTALLED}/bin/")
    command = [*sandbox(machine), "sh", "-euc", script]
    subprocess.run(command, cwd=directory, env=environment(), check=True)


@pytest.mark.slow
@pytest.mark.parametrize("machines", [2], indirect=True)
@pytest.mark.rotated
async def test_documented_restore_produces_a_cluster_that_the_unit_starts(
    machines: UnitCluster, tmp_path: Path
) -> None:
    home = tmp_path / "root"
    home.mkdir(mode=0o700)
    async with machines.client() as kv:
        await kv.put("key", "saved")
        with (home / "nightly.kvb").open("wb") as file:
            await kv.backup(file)
        await kv.put("key", "lost")
    _, restore, reset, _ = documented_restore()
    machines.end()
    now = time.time_ns() // 1000
    for command, machine in zip([restore, reset], machines.machines, strict=True):
        run_as_root_on(machine, [command], home)
    machines.start()
    async with machines.client() as kv:
        item = await kv.get("key")
        assert item is not None
        assert item.value == b"saved"
        assert (await kv.put("key", "new")).revision > now


def test_deploy_directory_links_to_the_templates_of_the_installer() -> None:
    templates = ROOT / "server/kvorum_server/offline/install/systemd"
    assert {file.resolve() for file in SYSTEMD.iterdir()} == set(templates.iterdir())
