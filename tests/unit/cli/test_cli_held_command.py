"""Tests that all processes of a command run under a lock stop, however the run ends.

The tests use real processes (``held_program``) and no cluster.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.guarded import launcher, watchdog
from kvorum_cli.guarded.held_command import CHILDREN_SECONDS, Schedule, find_program
from tests.kit.cases import slow_after

TIMEOUT_SECONDS = 30.0
LONG = "1000"
"""A TTL that never expires during a test."""
NEVER = "/never/lost"
SLEEPER = "sleep 1000 & echo $!; echo $$; wait"
"""A command that starts a child and prints both PIDs."""


def program(*command: str, ttl: str = LONG, loss: str = NEVER) -> list[str]:
    return [sys.executable, "-m", "tests.unit.cli.held_program", ttl, loss, "--", *command]


@contextmanager
def running(
    *command: str, ttl: str = LONG, loss: str = NEVER
) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Start ``held_program``, a stand-in for ``kvorum lock`` that runs `command` under a fake lock.

    Yield its process and PID just before it starts `command`.
    """
    process = subprocess.Popen(
        program(*command, ttl=ttl, loss=loss),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    try:
        yield process, int(process.stderr.readline())
    finally:
        process.kill()
        process.communicate(timeout=TIMEOUT_SECONDS)


def shell(script: str, *, ttl: str = LONG, loss: str = NEVER) -> subprocess.CompletedProcess[str]:
    """Run a shell script to completion under the simulated lock."""
    return subprocess.run(
        program("sh", "-c", script, ttl=ttl, loss=loss),
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_SECONDS,
    )


def read_pids(process: subprocess.Popen[str], count: int = 2) -> list[int]:
    """Read `count` PIDs from the command's output, one per line."""
    assert process.stdout is not None
    return [int(process.stdout.readline()) for _ in range(count)]


def expect_gone(pids: list[int]) -> None:
    """Wait until all of `pids` have exited; fail on timeout."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while alive := [pid for pid in pids if is_running(pid)]:
        assert time.monotonic() < deadline, f"{alive} are still running"


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    state = subprocess.run(
        ["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False
    )
    return bool(state.stdout) and not state.stdout.startswith("Z")


# --- Exit ---


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("exit 0", 0),
        ("exit 3", 3),
        ("exit 255", 255),
        ("kill -TERM $$", 143),
        ("kill -KILL $$", 137),
        ("kill -INT $$", 130),
    ],
)
def test_command_exit_code_is_propagated(script: str, code: int) -> None:
    done = shell(script)
    assert done.returncode == code
    assert done.stderr.splitlines()[1:] == ["lock released"]


def test_command_inherits_streams_and_gets_extra_variables() -> None:
    with running("sh", "-c", "cat; echo token $TOKEN; echo oops >&2") as (process, _):
        assert process.communicate("hello\n") == ("hello\ntoken 7\n", "oops\nlock released\n")


def test_missing_or_non_executable_program_is_reported(tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("echo $0 $1\n")
    with pytest.raises(Stop, match=r"command not found: 'a && b'.* sh -c 'a && b'") as missing:
        find_program("a && b")
    with pytest.raises(Stop, match="run 'chmod \\+x' on it") as refused:
        find_program(str(text))
    with pytest.raises(Stop, match="it is a directory"):
        find_program(str(tmp_path))
    assert (missing.value.code, refused.value.code) == (Exit.NO_PROGRAM, Exit.CANNOT_RUN)
    text.chmod(0o755)
    done = shell(f"exec {' '.join(program(str(text), 'a'))}")
    assert done.stdout == f"{text} a\n", "a script without a shebang runs in a shell"
    text.write_text("#!/nowhere\n")
    done = shell(f"exec {' '.join(program(str(text)))}")
    assert done.returncode == launcher.CANNOT_RUN == Exit.CANNOT_RUN
    assert f"kvorum: cannot run {text}: No such file or directory\n" in done.stderr


@pytest.mark.slow
def test_background_children_are_killed_on_exit() -> None:
    with running("sh", "-c", "sleep 1000 & echo $!; trap '' TERM; sleep 1000 & echo $!") as started:
        process, _ = started
        left = read_pids(process)
        assert process.wait(TIMEOUT_SECONDS) == 0
        _, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
    assert all(f"{pid} (sleep)" in stderr for pid in left)
    assert "use --wait-children" in stderr
    expect_gone(left)


def test_command_inherits_only_the_callers_descriptors(tmp_path: Path) -> None:
    command = program("sh", "-c", "echo line >&7; ls /dev/fd/")
    script = ["sh", "-c", '"$@" 7> "$0"', str(tmp_path / "log"), *command]
    listed = subprocess.check_output(script, text=True, timeout=TIMEOUT_SECONDS)
    assert (tmp_path / "log").read_text() == "line\n"
    assert listed.split() == ["0", "1", "2", "3", "7"]  # ls opens 3


def test_background_child_finishes_before_release() -> None:
    done = shell("(sleep 0.3; echo done >&2) & exit 4")
    assert (done.returncode, done.stderr.splitlines()[1:]) == (4, ["done", "lock released"])


@pytest.mark.slow
def test_wait_children_continues_until_the_lock_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAIT_CHILDREN", "1")
    loss = tmp_path / "loss"
    script = f"(sleep {CHILDREN_SECONDS + 1}; touch {loss}; sleep 1000) &"
    done = shell(script, ttl="3", loss=str(loss))
    assert (done.returncode, loss.exists()) == (Exit.LOST, True)


@pytest.mark.slow
def test_loss_of_outer_lock_kills_the_orphans_of_an_inner_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAIT_CHILDREN", "1")
    loss = tmp_path / "loss"
    inner = program("sh", "-c", f"sleep {TIMEOUT_SECONDS + 5:g} & echo $!; echo $$")
    with running(*inner, loss=str(loss)) as (process, _):
        orphan, command = read_pids(process)
        expect_gone([command])
        loss.touch()
        os.utime(loss, (0, 0))  # the lock has already expired
        expect_gone([orphan])


def test_sigint_ends_wait_for_children(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAIT_CHILDREN", "1")
    with running("sh", "-c", "trap '' INT; sleep 1000 & echo $!; echo $$") as (process, pid):
        child, command = read_pids(process)
        expect_gone([command])
        os.kill(pid, signal.SIGINT)
        _, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
    assert f"outlived the command: {child} (" in stderr


BUSY = 'sh -c "echo \\$\\$; while :; do sleep 0.01; done"'
"""A job that prints its PID and runs forever."""


@pytest.mark.parametrize(
    "script",
    [
        f"timeout 1000 {BUSY} & sleep 0.1",
        f"(timeout 1000 {BUSY} &) ; sleep 0.1",
        f"timeout 1000 {BUSY}; echo over",
    ],
)
@pytest.mark.slow
def test_job_in_other_process_group_exits_before_release(script: str) -> None:
    with running("sh", "-c", script) as (process, pid):
        left = read_pids(process, 1)
        if script.endswith("over"):
            os.kill(pid, signal.SIGTERM)
        assert process.stderr is not None
        assert "outlived the command" in process.stderr.readline()
        assert process.stderr.readline() == "lock released\n"
        assert not any(map(is_running, left))


def test_groups_that_start_during_the_kill_are_killed() -> None:
    marker = watchdog.new_marker()
    job = f"timeout {TIMEOUT_SECONDS + 5:g} sh -c 'echo $$; exec sleep 1000'"
    with subprocess.Popen(
        ["sh", "-c", f"for _ in $(seq 200); do {job} & done; wait"],
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
        env={**os.environ, watchdog.MARKER_VARIABLE: marker},
    ) as process:
        read_pids(process)
        watchdog.end(process.pid, marker, until=0.0)
        process.communicate(timeout=TIMEOUT_SECONDS)  # a surviving job keeps the pipe open
    assert process.returncode == -signal.SIGKILL


def test_orphan_without_the_marker_is_killed_with_its_descendants() -> None:
    job = f"timeout {TIMEOUT_SECONDS + 5:g} sh -c 'echo $$; exec sleep 1000'"
    with subprocess.Popen(
        ["sh", "-c", f"({job}; true) &"], stdout=subprocess.PIPE, text=True, process_group=0
    ) as process:
        left = read_pids(process, 1)
    assert watchdog.end(process.pid, watchdog.new_marker(), until=0.0)
    expect_gone(left)


@pytest.mark.parametrize("number", slow_after(1, [signal.SIGKILL, signal.SIGTERM]))
def test_orphan_with_its_own_group_and_a_cleared_environment_is_killed(number: int) -> None:
    job = f"timeout {TIMEOUT_SECONDS + 5:g} sh -c 'echo $$; exec sleep 1000'"
    script = f"({job} &); echo $$; exec sleep 1000"
    with running("env", "-i", "sh", "-c", script) as (process, pid):
        left = read_pids(process)
        os.kill(pid, number)
        expect_gone(left)


def test_zombie_in_the_group_does_not_count_as_a_descendant() -> None:
    with (
        subprocess.Popen(["true"], process_group=0) as leader,
        subprocess.Popen(["true"], process_group=leader.pid) as zombie,
    ):
        expect_gone([zombie.pid])
        assert not watchdog.end(leader.pid, watchdog.new_marker(), until=0.0)


def test_daemon_keeps_running() -> None:
    """A cluster or service started under a lock is meant to outlive the command."""
    with running("sh", "-c", f"setsid {BUSY} & sleep 0.1") as (process, _):
        (daemon,) = read_pids(process, 1)
        try:
            assert process.wait(TIMEOUT_SECONDS) == 0
            assert is_running(daemon)
        finally:
            os.kill(daemon, signal.SIGKILL)


# --- Signals ---


@pytest.mark.parametrize("name", slow_after(2, ["INT", "TERM", "HUP", "QUIT", "USR1", "USR2"]))
def test_signals_are_forwarded(name: str) -> None:
    script = f"trap 'echo {name}; exit 9' {name}; echo ready; while true; do sleep 0.01; done"
    with running("sh", "-c", script) as (process, pid):
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        os.kill(pid, signal.Signals[f"SIG{name}"])
        assert process.stdout.readline() == f"{name}\n"
        assert process.wait(TIMEOUT_SECONDS) == 9


def test_sigcont_resumes_a_suspended_command() -> None:
    resume = "until ps -o stat= -p $$ | grep -q T; do sleep 0.01; done; kill -CONT $PPID"
    command = program("sh", "-c", f"({resume}) & kill -STOP $$; echo resumed")
    assert subprocess.check_output(command, timeout=TIMEOUT_SECONDS) == b"resumed\n"


def test_inherited_ignored_signal_stays_ignored() -> None:
    script = f"trap '' HUP; exec {' '.join(program('sh', '-c', 'kill -HUP $$ $PPID; echo here'))}"
    done = subprocess.run(
        ["sh", "-c", script.replace("kill", "'kill").replace("here", "here'")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "here\n"


def test_command_runs_when_parent_ignores_sigchld() -> None:
    command = " ".join(program("true"))
    done = subprocess.run(
        ["sh", "-c", f"trap '' CHLD; exec {command}"], timeout=TIMEOUT_SECONDS, check=False
    )
    assert done.returncode == 0


def test_exit_is_detected_when_parent_blocks_sigchld() -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    try:
        subprocess.run(program("true"), timeout=TIMEOUT_SECONDS, check=True)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def test_sigterm_cancels_wait_for_lock() -> None:
    with running("true", loss="taken") as (process, pid):
        os.kill(pid, signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 128 + signal.SIGTERM


# --- Lock expiry ---


def test_command_gets_sigterm_before_lock_expires(tmp_path: Path) -> None:
    loss = tmp_path / "loss"
    script = f"trap 'echo term; exit 0' TERM; touch {loss}; while true; do sleep 0.01; done"
    done = shell(script, ttl="2", loss=str(loss))
    assert done.returncode == Exit.LOST
    assert done.stdout == "term\n"
    assert "the place could not be renewed: the command is stopped\n" in done.stderr


@pytest.mark.parametrize("ttl", [0.001, 0.1, 1, 2, 10, 20, 30, 55, 70, 100, 600, 3600, 86_400])
def test_sigterm_precedes_sigkill_for_any_ttl(ttl: float) -> None:
    schedule, drift = Schedule.of(ttl), ttl / 1000
    for renewed_ago in (ttl * step / 51 for step in range(18)):
        remaining = ttl - renewed_ago
        while pause := schedule.pause(remaining):
            remaining -= pause
        assert remaining == pytest.approx(min(ttl / 4, 5) + drift)
    assert drift < schedule.kill_at <= 1 + drift
    assert schedule.terminate_at - schedule.kill_at == pytest.approx(min(ttl / 5, 4))


@pytest.mark.slow
def test_command_gets_sigterm_near_end_of_long_ttl(tmp_path: Path) -> None:
    loss, renewed = tmp_path / "loss", tmp_path / "renewed"
    script = "trap 'echo term; exit 0' TERM; echo ready; while true; do sleep 0.01; done"
    with running("sh", "-c", script, ttl="600", loss=str(loss)) as (process, _):
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        long_ago = time.time() - 593
        renewed.touch()
        os.utime(renewed, (long_ago, long_ago))
        renewed.rename(loss)
        output, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
    assert (process.returncode, output) == (Exit.LOST, "term\n")
    assert "the place could not be renewed: the command is stopped\n" in stderr


@pytest.mark.slow
def test_command_ignoring_sigterm_is_killed_at_expiry(tmp_path: Path) -> None:
    loss = tmp_path / "loss"
    script = f"trap '' TERM; touch {loss}; while true; do date +%s; sleep 0.01; done"
    done = shell(script, ttl="2", loss=str(loss))
    assert done.returncode == Exit.LOST
    last = int(done.stdout.splitlines()[-1])
    assert last < loss.stat().st_mtime + watchdog.GRACE_SECONDS, "a shorter TTL takes precedence"


# --- Killed and paused processes ---


@pytest.mark.slow
def test_command_is_killed_when_holder_is_killed() -> None:
    with running("sh", "-c", SLEEPER) as (process, _):
        left = read_pids(process)
        process.kill()
        expect_gone(left)


@pytest.mark.slow
def test_command_is_killed_when_holder_is_paused() -> None:
    with running("sh", "-c", f"trap '' TERM; {SLEEPER}", ttl="3") as (process, pid):
        left = [*read_pids(process), *watchdogs_of(pid)]
        os.kill(pid, signal.SIGSTOP)
        expect_gone(left)
        os.kill(pid, signal.SIGCONT)
        _, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == Exit.LOST
    assert "the place was lost while this process was paused\n" in stderr


@pytest.mark.slow
@pytest.mark.parametrize(("last_step", "code"), [("true", 0), ("sleep 1000 &", Exit.LOST)])
def test_exit_during_a_pause_is_a_loss_only_if_children_were_killed(last_step, code):
    with running("sh", "-c", f"echo $$; kill -STOP $PPID; {last_step}", ttl="3") as (process, pid):
        expect_gone([*read_pids(process, 1), *watchdogs_of(pid)])
        os.kill(pid, signal.SIGCONT)
        assert process.wait(TIMEOUT_SECONDS) == code


@pytest.mark.slow
def test_killed_watchdog_is_restarted() -> None:
    with running("sh", "-c", SLEEPER, ttl="3") as (process, pid):
        left = read_pids(process)
        (first,) = watchdogs_of(pid)
        os.kill(first, signal.SIGKILL)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while watchdogs_of(pid) in ([], [first]):
            assert time.monotonic() < deadline, "the watchdog was not restarted"
        process.kill()
        expect_gone(left)


def watchdogs_of(pid: int) -> list[int]:
    """Return the PIDs of the watchdogs that process `pid` started."""
    listed = subprocess.run(
        ["ps", "-A", "-ww", "-o", "pid=,ppid=,args="], capture_output=True, text=True, check=True
    )
    rows = [line.split(None, 2) for line in listed.stdout.splitlines()]
    return [int(row[0]) for row in rows if row[1] == str(pid) and watchdog.__file__ in row[2]]
