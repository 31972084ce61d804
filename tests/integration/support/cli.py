"""Run the CLI to start a local cluster, or to act as a given user."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum_cli.main import run
from tests.kit.guarded import PASSWORD, GuardedCluster

PROGRAM = [sys.executable, "-c", "from kvorum_cli.main import main; main()"]
WAIT_TIMEOUT_SECONDS = 90.0


def up(data: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `kvorum up --detach` to completion."""
    command = [*PROGRAM, "up", "--detach", "--data", str(data), *options]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=WAIT_TIMEOUT_SECONDS
    )


class CliRunner:
    """Runs CLI commands as a given user."""

    def __init__(
        self, cluster: GuardedCluster, capture: pytest.CaptureFixture[str], directory: Path
    ) -> None:
        (directory / "keys.jsonl").write_text('{"key": "imported", "value": "1"}\n')
        self._capture = capture
        self._directory = directory
        password = directory / "password"
        password.write_text(PASSWORD)
        self._options = ["--endpoints", cluster.endpoints, "--tls-ca", cluster.ca]
        self._options += ["--password-file", str(password), "--timeout", "10"]

    def __call__(self, user: str, line: str, *options: str) -> tuple[int, str]:
        """Run `line` as `user` and return the exit code and the output."""
        self._capture.readouterr()
        arguments = line.format(directory=self._directory).split()
        code = run([*self._options, "--user", user, *options, *arguments])
        return code, "".join(self._capture.readouterr())
