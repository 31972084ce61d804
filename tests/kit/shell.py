"""Helpers that run CLI commands against a cluster.

Commands run in the test process to save startup time. Use ``started`` for a command that must run
in the background.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from kvorum_cli.main import run
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS

KVORUM = (sys.executable, "-c", "from kvorum_cli.main import main; main()")
"""The console script."""


@dataclass(frozen=True)
class Shell:
    """Runs CLI commands against a cluster and captures their output."""

    endpoints: str
    capture: pytest.CaptureFixture[bytes]

    def __call__(self, *arguments: str, code: int = 0) -> str:
        """Run a command and check its exit code. Return its output, or its one-line error."""
        self.capture.readouterr()
        assert run(["--endpoints", self.endpoints, *arguments]) == code
        out, error = self.capture.readouterr()
        error = re.sub(rb"(?m)^kvorum: to undo.*\n", b"", error)
        error = re.sub(rb"(?m)^kvorum: under systemd.*\n(  .*\n)+", b"", error)
        if code == 0:
            assert error == b""
            return out.decode(errors="surrogateescape")
        assert error.count(b"\n") <= 1, error
        return error.decode()

    def json(self, *arguments: str, code: int | None = 0) -> dict[str, object]:
        """Run a command and return its JSON output. If `code` is None, accept any exit code."""
        self.capture.readouterr()
        ended = run(["--endpoints", self.endpoints, *arguments, "--output", "json"])
        assert code is None or ended == code
        answer = json.loads(self.capture.readouterr().out)
        assert isinstance(answer, dict)
        return answer


@contextmanager
def started(endpoints: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command in a subprocess, and terminate it when the block ends."""
    process = subprocess.Popen(
        [*KVORUM, "--endpoints", endpoints, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.terminate()
        process.wait(WAIT_TIMEOUT_SECONDS)
        for stream in (process.stdout, process.stderr):
            assert stream is not None, "stdout and stderr must be pipes"
            stream.close()


def line_of(process: subprocess.Popen[str]) -> str:
    """Return the next line of output from `process`."""
    assert process.stdout is not None
    return process.stdout.readline().rstrip("\n")


def children_of(process: subprocess.Popen[str]) -> set[int]:
    """Return the IDs of the child processes of `process`."""
    listed = subprocess.run(
        ["ps", "-A", "-o", "ppid=,pid="], capture_output=True, text=True, check=True
    )
    rows = (map(int, line.split()) for line in listed.stdout.splitlines())
    return {child for parent, child in rows if parent == process.pid}
