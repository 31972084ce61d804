"""The documented exit codes stay the same when output cannot be written.

A full disk or a closed pipe must not turn "lock lost" into "not found", because scripts rely on the
code. Codes that require a degraded cluster (6, 8, 9) are tested with those scenarios.
"""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, Cluster
from tests.kit.fork_server import KVORUM, ForkServer
from tests.kit.shell import Shell

CodeOf = Callable[[list[str], Path, Path], int]

REVOKE_LEASES_COMMAND = f"""{sys.executable} -c '
import os, signal, kvorum
with kvorum.Client(os.environ["KVORUM_ENDPOINTS"]) as kv:
    for lease in kv.leases():
        kv.revoke_lease(lease.id)
signal.pause()
'"""
"""A shell command that revokes all leases and then waits.

When ``kvorum lock`` runs this command, the lock is lost, because its lease is revoked too.
"""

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

    def run(arguments: list[str], output: Path, errors: Path) -> int:
        process = fork_server.start(KVORUM, arguments, environment, output=output, errors=errors)
        return process.wait(WAIT_TIMEOUT_SECONDS)

    return run


@pytest.mark.parametrize(("code", "line"), CASES, ids=[code.name for code, _ in CASES])
@pytest.mark.slow
def test_exit_code_is_kept_when_output_is_unwritable(
    code: Exit, line: str, kvorum: Shell, code_of: CodeOf, tmp_path: Path, full_disk: Path
) -> None:
    writable, full, arguments = tmp_path / "fine", full_disk / "full", line.split()
    kvorum("put", "key", "value")
    assert code_of(arguments, writable, writable) == code
    assert code_of(arguments, writable, full) == code
    assert code_of(arguments, full, full) == (Exit.INPUT_OUTPUT if code == Exit.OK else code)


@pytest.mark.slow
def test_lost_lock_exit_code_is_kept_when_stderr_is_unwritable(
    code_of: CodeOf, tmp_path: Path, full_disk: Path
) -> None:
    arguments = ["lock", "lost", "--ttl", "2", "--", "sh", "-c", REVOKE_LEASES_COMMAND]
    assert code_of(arguments, tmp_path / "fine", full_disk / "full") == Exit.LOST
