"""Every CLI subcommand, run by a user with the required permission and by a user without it."""

import asyncio
import io
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from tests.integration.support.cli import CliRunner
from tests.kit.guarded import CAPABILITIES, GuardedCluster
from tests.unit.cli.command_tree import commands as cli_commands

TXN = b"when\nabsent other\nthen\nput x 1\n"

DATA_COMMANDS = (
    "put a 1",
    "get a",
    "scan",
    "ls",
    "du",
    "history a",
    "revert a --to 1 --dry-run",
    "export {directory}/exported.jsonl",
    "import {directory}/keys.jsonl",
    "cas b --expect-absent --set 1",
    "incr n",
    "txn",
    "watch --from 1 --limit 1",
    "counter set clicks 5",
    "counter add clicks",
    "counter get clicks",
    "lock nightly -- true",
    "locks list nightly",
    "elect primary -- true",
    "queue push jobs one",
    "queue size jobs",
    "queue list jobs",
    "queue pop jobs",
    "queue retry jobs",
    "queue pause jobs",
    "queue resume jobs",
    "queue clear jobs --yes",
    "queue wait jobs",
    "lease grant 60",
    "bench put --seconds 0.1 --warm-up 0 --keys 10",
    "delete a",
)
"""Commands for a user with read and write permission in its namespace."""

REMOVE_JOB = "queue remove jobs 1"
REVOKE_LEASE = "lease revoke 1"
UNRESTRICTED = (
    "lease info 1",
    "lease keep-alive 1",
    "whoami",
    "auth status",
)
"""CLI commands that need no permission.

The lease commands use a nonexistent lease ID, because access to a real lease depends on its owner.
"""

CAPABILITY_COMMANDS = (
    ("status", "status"),
    ("status", "ring"),
    ("status", "doctor"),
    ("status", "member list"),
    ("members", "cluster level"),
    ("members", "cluster resume"),
    ("members", "cluster replicas 1"),
    ("status", "cluster limits"),
    ("members", "cluster limits leases_max=200000"),
    ("members", "member add n9 127.0.0.1:1"),
    ("members", "member cancel n9"),
    ("members", "member remove n9"),
    ("members", "member replace n9"),
    ("members", "member promote n9"),
    ("members", "member drain n9"),
    ("members", "member transfer n9"),
    ("members", "member move n1 127.0.0.1:1"),
    ("members", "transactions list"),
    ("members", "transactions show 00"),
    ("members", "transactions resolve 00"),
    ("members", "verify"),
    ("members", "compact --reclaim"),
    ("backup", "backup save {directory}/saved"),
    ("backup", "backup unfollow"),
    ("root", "compact 1"),
    ("root", "compact --keep 1"),
    ("root", "lease list"),
    ("root", "locks list"),
    ("team", "locks break team/nightly 1"),
    ("users", "user add dan --certificate"),
    ("users", "user passwd dan --none"),
    ("users", "user list"),
    ("users", "role add reader"),
    ("users", "role grant reader --everything --read --to dan"),
    ("users", "role list"),
    ("users", "role revoke reader --from dan"),
    ("users", "role remove reader"),
    ("users", "user remove dan"),
    ("users", "cert revoke --serial 01"),
    ("users", "cert revoked"),
    ("users", "auth rotate-key"),
    ("users", "auth enable"),
    ("users", "auth disable"),
)

LOCAL_COMMANDS = {
    *("up", "down", "grow", "completion", "backup inspect", "backup restore"),
    *("cert ca", "cert node", "cert client", "cert show", "cluster create", "cluster renew"),
}
WITH_OWN_LOGINS = {"mirror"}
"""Commands that ignore ``--user``. tests/etcd/test_mirror.py tests their permissions."""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def run_as(
    guarded: GuardedCluster,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> CliRunner:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(TXN)))
    return CliRunner(guarded, capsys, tmp_path)


def test_every_subcommand_is_covered() -> None:
    lines = (
        *DATA_COMMANDS,
        *UNRESTRICTED,
        REVOKE_LEASE,
        REMOVE_JOB,
        "backup follow",
        *(line for _, line in CAPABILITY_COMMANDS),
    )
    paths = [path.removeprefix("kvorum ") for path, _ in cli_commands()]
    tried = {path for path in paths if any(f"{line} ".startswith(f"{path} ") for line in lines)}
    assert set(paths) - tried == LOCAL_COMMANDS | WITH_OWN_LOGINS


@pytest.mark.parametrize("user", ["team", "users", "members"])
def test_follower_requires_the_capability_backup(run_as: CliRunner, user: str) -> None:
    code, output = run_as(user, "backup follow {directory}/archive")
    assert (code, "capability backup" in output) == (5, True)


@pytest.mark.parametrize("line", DATA_COMMANDS)
def test_data_command_succeeds_in_the_granted_namespace(run_as: CliRunner, line: str) -> None:
    code, output = run_as("team", line, "--namespace", "team")
    assert code == 0, output


@pytest.mark.parametrize("line", DATA_COMMANDS)
def test_data_command_without_a_grant_is_rejected(run_as: CliRunner, line: str) -> None:
    code, output = run_as("nothing", line, "--namespace", "team")
    assert (code, output.count("\n")) == (Exit.REFUSED, 1), output
    assert "none of your roles" in output


@pytest.mark.parametrize("line", UNRESTRICTED)
def test_unrestricted_command_needs_no_permission(run_as: CliRunner, line: str) -> None:
    code, output = run_as("nothing", line)
    assert code in (0, Exit.NOT_FOUND), output


def test_lease_revoke_requires_some_write_permission(run_as: CliRunner) -> None:
    assert run_as("nothing", REVOKE_LEASE)[0] == Exit.REFUSED
    assert run_as("team", REVOKE_LEASE)[0] == Exit.NOT_FOUND


def test_queue_remove_requires_a_grant_for_the_queue(run_as: CliRunner) -> None:
    assert run_as("nothing", REMOVE_JOB, "--namespace", "team")[0] == Exit.REFUSED
    assert run_as("team", REMOVE_JOB, "--namespace", "team")[0] == Exit.NOT_FOUND


@pytest.mark.parametrize(("user", "line"), CAPABILITY_COMMANDS)
def test_capability_is_necessary_and_sufficient(run_as: CliRunner, user: str, line: str) -> None:
    code, output = run_as("nothing", line)
    assert code in (Exit.REFUSED, Exit.UNHEALTHY), output
    assert "none of your roles" in output
    output = run_as(user, line)[1]
    assert "none of your roles" not in output


def documented_commands() -> list[tuple[str, str]]:
    """Return (command, requirement) for each command in the access table of the manual."""
    page = Path(__file__).resolve().parents[3] / "docs/operate/security.md"
    rows = re.findall(r"^\| (`kvorum .*?) \| (.*?) \|$", page.read_text(encoding="utf-8"), re.M)
    return [
        (command, required.partition(";")[0].strip("`"))
        for commands, required in rows
        for command in re.findall(r"`kvorum (.*?)`", commands)
    ]


def test_access_table_lists_security_commands() -> None:
    commands = {"cert revoke", "cert revoked", "auth rotate-key", "auth status", "whoami"}
    assert commands <= {command for command, _ in documented_commands()}


@pytest.mark.parametrize(("command", "required"), documented_commands())
def test_access_table_row_admits_exactly_the_documented_users(
    run_as: CliRunner, command: str, required: str
) -> None:
    assert run_as("root", "auth enable")[0] == 0, "another test disables auth"
    lines = (*UNRESTRICTED, *(line for _, line in CAPABILITY_COMMANDS))
    line = next(line for line in lines if f"{line} ".startswith(f"{command} "))
    implied = ("members", "backup") if required == "status" else ()
    for user in ("nothing", "team", *CAPABILITIES):
        code, output = run_as(user, line)
        if required in ("any user", "no login", user) or user in implied:
            assert code == 0, (user, output)
        else:
            assert (code, "none of your roles" in output) == (Exit.REFUSED, True), (user, output)
