"""Data directories and backups are private to their owner, whatever the umask."""

import os
import stat
import subprocess
import sys
from pathlib import Path

from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, free_ports, python_path, running_cluster


def kvorum(*arguments: object) -> None:
    """Run the command line with a umask that masks nothing."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("KVORUM_")
    }
    done = subprocess.run(
        [sys.executable, "-c", "from kvorum_cli.main import main; main()", *map(str, arguments)],
        env=inherited | {"PYTHONPATH": python_path()},
        umask=0,
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_up_backup_and_restore_create_only_private_files(tmp_path: Path) -> None:
    (port,), data, file = free_ports(1), tmp_path / "data", tmp_path / "saved.kvb"
    layout = ("--nodes", 1, "--base-port", port)
    try:
        kvorum("up", "--data", data, *layout, "--detach")
        kvorum("--endpoints", f"127.0.0.1:{port}", "put", "secret", "value")
        kvorum("--endpoints", f"127.0.0.1:{port}", "backup", "save", file)
    finally:
        kvorum("down", "--data", data)
    kvorum("backup", "restore", file, "--data", tmp_path / "restored", *layout)
    paths = list(tmp_path.rglob("*"))
    assert sum(path.name == "CURRENT" for path in paths) == 2
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in paths}
    assert modes == {path: 0o700 if path.is_dir() else 0o600 for path in paths}


async def test_startup_makes_existing_directories_private(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        node.kill()
        paths = [node.data / name for name in ("log", "state", "quarantine-state-1")]
        for path in paths:
            path.mkdir(exist_ok=True)
            path.chmod(0o755)
        cluster.start()
        await cluster.ready()
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700] * 3
