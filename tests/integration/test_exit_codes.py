"""The documented exit codes stay the same when output cannot be written.

A full disk or a closed pipe must not turn "lock lost" into "not found", because scripts rely on the
code. Codes that require a degraded cluster (6, 8, 9) are tested with those scenarios.
"""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from tests.kit.cluster import PATIENCE_SECONDS, UNREACHABLE, Cluster
from tests.kit.fork_server import KVORUM, ForkServer
from tests.kit.shell import Shell

CodeOf = Callable[[list[str], Path, Path], int]

LOSER = f"""{sys.executable} -c '
import os, signal, kvorum
with kvorum.Client(os.environ["KVORUM_ENDPOINTS"]) as kv:
    for lease in kv.leases():
        kv.revoke_lease(lease.id)
signal.pause()
'"""
"""A command that loses the lock under which it runs."""

CASES = [
    (Exit.OK, "put key value"),
    (Exit.NOT_FOUND, "get absent"),
    (Exit.USAGE, "get"),
    (Exit.CONFLICT, "cas key --expect other --set new"),
    (Exit.UNAVAILABLE, f"get key --endpoints {UNREACHABLE} --timeout 0.1"),
    (Exit.REFUSED, "incr key"),
    (Exit.CANNOT_RUN, "lock free -- /"),
    (Exit.NO_PROGRAM, "lock free -- no-such-program"),
]


@pytest.fixture
def code_of(cluster: Cluster, fork_server: ForkServer) -> CodeOf:
    """Return a function that runs the CLI with redirected output and returns its exit code."""
    environment = {"KVORUM_ENDPOINTS": cluster.endpoints, "PATH": "/usr/bin:/bin"}

    def run(words: list[str], output: Path, errors: Path) -> int:
        process = fork_server.start(KVORUM, words, environment, output=output, errors=errors)
        return process.wait(PATIENCE_SECONDS)

    return run


@pytest.mark.parametrize(("code", "line"), CASES, ids=[code.name for code, _ in CASES])
@pytest.mark.slow
def test_exit_code_is_kept_when_output_is_unwritable(
    code: Exit, line: str, kvorum: Shell, code_of: CodeOf, tmp_path: Path, full_disk: Path
) -> None:
    fine, full, words = tmp_path / "fine", full_disk / "full", line.split()
    kvorum("put", "key", "value")
    assert code_of(words, fine, fine) == code
    assert code_of(words, fine, full) == code
    assert code_of(words, full, full) == (Exit.INPUT_OUTPUT if code == Exit.OK else code)


@pytest.mark.slow
def test_lost_lock_exit_code_is_kept_when_stderr_is_unwritable(
    code_of: CodeOf, tmp_path: Path, full_disk: Path
) -> None:
    words = ["lock", "lost", "--ttl", "2", "--", "sh", "-c", LOSER]
    assert code_of(words, tmp_path / "fine", full_disk / "full") == Exit.LOST
