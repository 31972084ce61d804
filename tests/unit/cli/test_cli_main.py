"""Tests for the output and exit codes of valid and invalid command lines, without a cluster."""

import io
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import click
import pytest

import kvorum
from kvorum_cli import exits, settings
from kvorum_cli.commands import completion
from kvorum_cli.commands.counter import counter
from kvorum_cli.commands.elect import leader_line
from kvorum_cli.commands.kv import read_value
from kvorum_cli.commands.lease import lease, lease_row
from kvorum_cli.commands.lock import whoami
from kvorum_cli.commands.member import member
from kvorum_cli.commands.queue import queue
from kvorum_cli.commands.up import NODES_MAX
from kvorum_cli.exits import Exit
from kvorum_cli.main import COMMANDS, cli, main, run
from kvorum_cli.sdk_errors import stop_for
from tests.kit.cluster import UNREACHABLE

HINT = "give seconds, or units as in 500ms, 90s, 1h30m or 2d"
CHECK_NODES = "check that the nodes are running and that the endpoints are correct"

PROGRAM = "from kvorum_cli.main import main; main()"
"""The console script, for tests that need a separate process."""


def commands(group: click.Group = cli, path: str = "kvorum") -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")


def line_of(capsys: pytest.CaptureFixture[str], *arguments: str, code: int) -> str:
    """Run a command line that must fail with a one-line error, and return the message."""
    assert run(arguments) == code
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1, captured.err
    assert captured.err.startswith("kvorum: ")
    return captured.err.removeprefix("kvorum: ").rstrip()


@pytest.mark.parametrize(
    ("path", "command"), list(commands()), ids=lambda value: getattr(value, "name", None)
)
def test_every_command_has_help_with_examples(
    path: str, command: click.Command, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([*path.split()[1:], "--help"]) == 0
    text = capsys.readouterr().out
    assert f"Usage: {path}" in text
    assert "--endpoints" in text
    if not isinstance(command, click.Group):
        assert f"Examples:\n  {path}" in text or re.search(rf"Examples:\n.*{path}", text)


def test_command_summaries_are_not_truncated() -> None:
    assert [path for path, command in commands() if "..." in command.get_short_help_str(60)] == []


@pytest.mark.parametrize("group", [counter, lease, member, queue], ids=lambda group: group.name)
def test_group_lists_its_subcommands(
    group: click.Group, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([str(group.name)]) == 0
    listed = re.findall(r"^  ([a-z-]+)  ", capsys.readouterr().out, re.MULTILINE)
    assert listed[: len(group.commands)] == list(group.commands)


@pytest.mark.parametrize("arguments", [[], ["member"]])
def test_missing_subcommand_prints_help(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == 0
    assert "Usage: kvorum" in capsys.readouterr().out


def test_help_lists_commands_in_declared_order(
    capsys: pytest.CaptureFixture[str],
) -> None:
    run(["--help"])
    listed = re.findall(r"^  ([a-z]+)  ", capsys.readouterr().out, re.MULTILINE)
    assert listed == list(COMMANDS) == [subcommand.name for subcommand in cli.commands.values()]


def test_help_lists_every_command_under_one_heading(capsys: pytest.CaptureFixture[str]) -> None:
    run(["--help"])
    sections = dict(re.findall(r"^(\w.*):\n((?:  [a-z].*\n)+)", capsys.readouterr().out, re.M))
    assert list(sections)[:2] == ["Keys", "Locks and coordination"]
    assert re.findall(r"^  (\w+)", "".join(sections.values()), re.M) == list(cli.commands)


@pytest.mark.parametrize("command", ["lock", "elect", "queue pop"])
def test_help_of_waiting_command_shows_unlimited_timeout(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run([*command.split(), "--help"])
    assert re.search(r"--timeout DURATION[^[]+\[no\s+limit]", capsys.readouterr().out)


def test_examples_continue_lines_with_a_backslash() -> None:
    for path, command in commands():
        assert not re.search(r"[^\\]\n +--", getattr(command, "examples", "")), path


@pytest.mark.parametrize("arguments", [["--version"], ["get", "--version"]])
def test_version_option_prints_version(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == 0
    assert capsys.readouterr().out == f"kvorum {kvorum.__version__}\n"


def test_entry_point_exits_with_command_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["kvorum", "pu"])
    with pytest.raises(SystemExit) as raised:
        main()
    assert raised.value.code == Exit.USAGE


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("pu a 1", "unknown command 'pu'; did you mean 'put' or 'up'?"),
        (
            "up --tsl",
            "up: no such option '--tsl'; did you mean one of: '--no-tls', '--tls', '--tls-ca'?",
        ),
        ("gte a", "unknown command 'gte'; did you mean 'get'?"),
        ("frobnicate", "unknown command 'frobnicate'"),
        ("member lst", "member: unknown command 'lst'; did you mean 'list'?"),
        ("get", "get: missing argument 'KEY'"),
        ("put a", "put: the value is missing: give VALUE, '-' or --file"),
        ("put a 1 --file x", "put: give either VALUE or --file, not both"),
        ("incr a --by x", "incr: invalid value for '--by': 'x' is not an integer"),
        ("scan --limit 0", "scan: invalid value for '--limit': 0 must be at least 1"),
        ("delete", "delete: give either KEY or --prefix"),
        ("compact", "compact: give either REVISION or --keep"),
        ("--timeout 0 get a", "invalid value for '--timeout': 0 must be more than 0 seconds"),
        ("get a --endpoints x", "get: invalid value for '--endpoints': 'x' has no port; "
         "write host:port, dns:///name:port or srv:///name"),
        ("get a --endpoints srv:///x:1", "get: invalid value for '--endpoints': "
         "'srv:///x:1' has a port; omit it, because SRV records contain the ports"),
        ("get a --stale nan", "get: invalid value for '--stale': nan must be at least 0 seconds"),
        ("put a 1 --ttl 0", "put: invalid value for '--ttl': 0 must be more than 0 seconds"),
        ("put a 1 --ttl soon", "put: invalid value for '--ttl': 'soon' is not a duration; " + HINT),
        ("put a 1 --ttl 1m30", "put: invalid value for '--ttl': '1m30' is not a duration; " + HINT),
        ("put a 1 --ttl 0ms", "put: invalid value for '--ttl': 0 must be more than 0 seconds"),
        ("bench put --seconds 601",
         "bench: invalid value for '--seconds': 601 must be at most 600 seconds"),
        ("lock nightly", "lock: the command is missing: kvorum lock NAME -- COMMAND"),
        ("lock nightly ls -l",
         "lock: no such option '-l'; a command with its options goes after --"),
        ("watch jobs -z", "watch: no such option '-z'"),
        ("elect scheduler", "elect: the command is missing: kvorum elect NAME -- COMMAND"),
        ("elect scheduler --observe --again",
         "elect: --observe cannot be used with COMMAND, --value or --again"),
        ("queue pus mail x", "queue: unknown command 'pus'; did you mean 'push' or 'pause'?"),
        ("queue push mail", "queue push: the job is missing: give its content as VALUE, "
         "with --file, or as '-' for standard input"),
        ("lease revoke x", "lease revoke: invalid value for 'LEASE': 'x' is not an integer"),
        ("lease renew", "lease: unknown command 'renew'; did you mean 'revoke'?"),
        ("counter add stock -3", "counter add: no such option '-3'; "
         "a value that begins with a dash goes after --"),
        ('watch --from {"1":null}', "watch: invalid value for '--from': '{\"1\":null}' must map "
         "each partition number to a revision"),
        ('watch --from {"1":5', "watch: invalid value for '--from': '{\"1\":5' is not JSON: "
         "Expecting ',' delimiter: line 1 column 7 (char 6)"),
        ("up --endpoints a:1", "up: 'kvorum up' starts its own cluster: omit --endpoints"),
    ],
)  # fmt: skip
def test_usage_error_is_one_line_with_help_hint(
    typed: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = line_of(capsys, *typed.split(), code=Exit.USAGE)
    problem, help_hint = re.split(r"; see |(?<=\?) See ", line)
    assert problem == message
    assert re.fullmatch(r"'kvorum[a-z ]* --help'", help_hint)


def test_unreadable_file_is_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    line = line_of(capsys, "put", "a", "--file", "/nowhere", code=Exit.USAGE)
    assert line == "cannot read /nowhere: No such file or directory"


@pytest.mark.parametrize(
    ("argument", "file", "value"),
    [(None, None, None), ("text", None, b"text"), ("-", None, b"typed\n"), (None, "-", b"typed\n")],
)
def test_value_is_read_from_argument_or_stdin(
    argument: str | None,
    file: str | None,
    value: bytes | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"typed\n")))
    assert read_value("VALUE", argument, "--file", file) == value


def test_too_many_nodes_are_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    line = line_of(capsys, "up", "--nodes", str(NODES_MAX + 1), code=Exit.USAGE)
    assert f"{NODES_MAX + 1} must be from 1 to {NODES_MAX}" in line


@pytest.mark.parametrize(
    "typed",
    [
        "delete --prefix p a", "delete --prefix p --range-end b", "scan --prefix p --from a",
        "scan --count --reverse", "scan --count --at 3", "cas a --set 1", "cas a --expect-absent",
        "cas a --expect x --expect-absent --set 1", "cas a --expect - --set -",
        "put a 1 --ttl 5 --lease 7",
        "compact 3 --keep 2", "bench", "bench fly", "completion tcsh", "get a --output yaml",
        "up --nodes 0",
    ],
)  # fmt: skip
def test_invalid_option_combinations_are_rejected(
    typed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = line_of(capsys, *typed.split(), code=Exit.USAGE)
    assert line.endswith(f"'kvorum {typed.split()[0]} --help'")


def test_value_with_leading_dash_requires_separator(capsys: pytest.CaptureFixture[str]) -> None:
    line = line_of(capsys, "put", "offset", "-5", code=Exit.USAGE)
    assert "a value that begins with a dash goes after --" in line
    assert run(["put", "offset", "--endpoints", UNREACHABLE, "--timeout", "0.05", "--", "-5"]) == 4


def test_an_empty_prefix_never_deletes_everything(capsys: pytest.CaptureFixture[str]) -> None:
    assert "every key" in line_of(capsys, "delete", "--prefix", "", code=Exit.USAGE)


# --- Leases and locks ---


def test_lease_formats_as_row() -> None:
    alive = kvorum.LeaseInfo(id=7, ttl=1.5, remaining=0.6, key_count=2)
    assert lease_row(alive) == ("7", "1.5 s", "1 s", "2", "alive")
    assert lease_row(replace(alive, private=True))[-1] == "of one key"
    assert lease_row(replace(alive, private=True, ending=True))[-1] == "ending"


def test_leader_formats_as_line() -> None:
    assert leader_line(kvorum.Participant(b"web\t1", 7)) == r"7	web\t1"
    assert leader_line(None) == "nobody"


def test_holder_identity_names_user_host_and_pid() -> None:
    assert re.fullmatch(rf"\S+@{socket.gethostname()}, process {os.getpid()}", whoami())


# --- Without a cluster ---


@pytest.mark.parametrize("subcommand", ["get x", "put x 1", "scan", "incr x", "member list"])
def test_unreachable_cluster_fails_with_one_line_within_timeout(
    subcommand: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = line_of(
        capsys,
        *subcommand.split(),
        "--endpoints",
        UNREACHABLE,
        "--timeout",
        "0.6",
        code=Exit.UNAVAILABLE,
    )
    assert f"within 0.6 s: {UNREACHABLE} connection refused" in line


def test_unreachable_cluster_error_has_one_remedy(
    capsys: pytest.CaptureFixture[str],
) -> None:
    error = kvorum.Unavailable("no endpoint could serve get")
    message = str(stop_for(error, "get 'x'", endpoints_given=False))
    assert message == (
        "no endpoint could serve get; start a cluster with 'kvorum up', or select one with "
        "--endpoints"
    )
    assert str(stop_for(error, "get 'x'", endpoints_given=True)) == f"{error}; {CHECK_NODES}"
    specific = kvorum.Unavailable("n1:1 does not respond; back up from another node")
    assert str(stop_for(specific, "backup save", endpoints_given=True)) == str(specific)


def test_error_without_leader_suggests_doctor() -> None:
    error = kvorum.Unavailable("no endpoint could serve get: n1:1 no leader of the group is known")
    message = str(stop_for(error, "get 'x'", endpoints_given=False))
    assert message == f"{error}; run 'kvorum doctor' to see which nodes are down"


def test_missing_option_value_points_to_help_of_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["get", "a", "--stale"]) == Exit.USAGE
    assert capsys.readouterr().err.endswith("see 'kvorum get --help'\n")


def test_status_shows_unreachable_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["status", "--endpoints", UNREACHABLE]) == Exit.UNAVAILABLE
    captured = capsys.readouterr()
    assert re.search(rf"-\s+{UNREACHABLE}.*unreachable: connection refused\n", captured.out)
    assert captured.err == f"kvorum: no node answers at {UNREACHABLE}; {CHECK_NODES}\n"


def test_bench_without_cluster_exits_unavailable(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ("bench", "put", "--endpoints", UNREACHABLE, "--timeout", "0.1")
    assert "no endpoint could serve put" in line_of(capsys, *arguments, code=Exit.UNAVAILABLE)


# --- Global options ---


@pytest.mark.parametrize(
    "typed",
    [
        "--endpoints {0} --timeout 0.05 get x",
        "get x --endpoints {0} --timeout 0.05",
        "--endpoints a:2 get x --timeout 0.05 --endpoints {0}",
        "--timeout 9 member --timeout 0.05 list --endpoints {0}",
    ],
)
def test_global_options_work_in_any_position_and_last_wins(
    typed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = typed.format(UNREACHABLE).split()
    line = line_of(capsys, *arguments, code=Exit.UNAVAILABLE)
    assert f"within 0.05 s: {UNREACHABLE}" in line


def test_endpoints_come_from_the_environment(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(settings.ENDPOINTS_VARIABLE, UNREACHABLE)
    line = line_of(capsys, "get", "x", "--timeout", "0.05", code=Exit.UNAVAILABLE)
    assert UNREACHABLE in line
    assert "kvorum up" not in line


def test_balancing_comes_from_the_option_or_the_environment(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(settings.BALANCING_VARIABLE, "random")
    arguments = ("get", "x", "--endpoints", UNREACHABLE, "--timeout", "0.05")
    assert "balancing is 'random'" in line_of(capsys, *arguments, code=Exit.REFUSED)
    line_of(capsys, *arguments, "--balancing", "least_loaded", code=Exit.UNAVAILABLE)


# --- Exit codes ---


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (kvorum.Unavailable("x"), 4),
        (kvorum.Busy("x"), 4),
        (kvorum.DeadlineExceeded("x"), 4),
        (kvorum.UnknownOutcome("x"), 6),
        (kvorum.Conflict("x", None), 3),
        (kvorum.KeyNotFound("x"), 1),
        (kvorum.LeaseNotFound("x"), 1),
        (kvorum.Locked("x"), 3),
        (kvorum.LeaseLost("x"), 7),
        (kvorum.LockLost("x"), 7),
        (kvorum.LimitExceeded("x"), 5),
        (kvorum.Compacted("x", 7), 5),
        (kvorum.WrongCluster("x"), 5),
    ],
    ids=lambda value: type(value).__name__,
)
def test_client_errors_map_to_exit_codes(error: kvorum.KvorumError, code: int) -> None:
    assert stop_for(error, "get 'k'", endpoints_given=True).code == code


def test_error_message_is_joined_into_one_line() -> None:
    assert str(exits.Stop(Exit.REFUSED, "two\nlines")) == "two lines"


def test_unexpected_exception_prints_traceback_and_exits_with_bug_code(
    capsys: pytest.CaptureFixture[str],
) -> None:
    @cli.command("crash")
    def crash() -> None:
        raise RuntimeError("boom")

    try:
        assert run(["crash"]) == Exit.BUG
    finally:
        del cli.commands["crash"]
    error = capsys.readouterr().err
    assert "RuntimeError: boom" in error
    assert error.endswith(
        "kvorum: this is a bug in kvorum; please report it with the traceback above\n"
    )


# --- Start-up and completion ---


@pytest.mark.parametrize("module", ["click", "kvorum_cli.commands.kv", "asyncio"])
def test_ctrl_c_during_startup_prints_no_traceback(module: str) -> None:
    """The signal arrives while `module` is being imported."""
    code = (
        "import signal, sys\n"
        "class Impatience:\n"
        "    def find_spec(self, name, *_):\n"
        f"        if name == {module!r}: signal.raise_signal(signal.SIGINT)\n"
        "sys.meta_path.insert(0, Impatience())\n"
        "sys.argv[1:] = ['get', 'a']\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code + PROGRAM], capture_output=True, text=True, check=False
    )
    assert done.stderr.strip() == "kvorum: interrupted"
    assert done.returncode == -signal.SIGINT


@pytest.mark.parametrize("shell", completion.SHELLS)
def test_completion_prints_script_for_each_shell(
    shell: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["completion", shell]) == 0
    assert f"{completion.COMPLETION_VARIABLE}={shell}_complete" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "offered"),
    [("kvorum sc", {"plain,scan"}), ("kvorum bench ", {"plain,put", "plain,get", "plain,mixed"})],
)
def test_completion_request_returns_candidates(words: str, offered: set[str]) -> None:
    environment = {
        **os.environ,
        completion.COMPLETION_VARIABLE: "bash_complete",
        "COMP_WORDS": words,
        "COMP_CWORD": str(len(words.split(" ")) - 1),
    }
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert set(done.stdout.split()) == offered


@pytest.mark.parametrize("typed", ["--help", "txn --help", "completion bash"])
def test_closed_output_pipe_exits_silently(typed: str) -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", PROGRAM, *typed.split()],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.close()
    with process.stderr as errors:
        assert errors.read() == b""
    assert process.wait(30) == Exit.OUTPUT_CLOSED


def test_output_to_full_disk_reports_one_line_error(full_disk: Path) -> None:
    with (full_disk / "output").open("wb") as full:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM],
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert done.returncode == Exit.INPUT_OUTPUT
    assert done.stderr == b"kvorum: cannot read or write: No space left on device\n"


def test_closed_stdin_is_not_read_as_empty_value() -> None:
    line = ["sh", "-c", 'exec "$@" <&-', "sh", sys.executable, "-c", PROGRAM]
    done = subprocess.run(
        [*line, "put", "key", "-", "--endpoints", UNREACHABLE], capture_output=True, check=False
    )
    assert done.returncode == Exit.INPUT_OUTPUT
    assert done.stderr == b"kvorum: standard input is closed or not readable\n"


def test_no_command_has_one_flag_twice() -> None:
    def check(command: click.Command) -> None:
        context = click.Context(command)
        flags = [
            flag for one in command.get_params(context) for flag in one.opts + one.secondary_opts
        ]
        assert len(flags) == len(set(flags)), command.name
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                check(command.get_command(context, name))

    check(cli)
