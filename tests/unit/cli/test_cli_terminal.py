"""Tests that a command run under a lock can use the terminal as if it were run directly.

The tests type into an interactive shell in a pseudo-terminal.
"""

import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum_cli.guarded.terminal import Terminal
from kvorum_cli.guarded.watchdog import groups_below

WAIT_TIMEOUT_SECONDS = 30.0
PROMPT = "ready> "
HELD = f"{sys.executable} -m tests.unit.cli.held_program 1000 never --"
"""The prefix that runs a command under a simulated lock."""
SHORT_TTL_HOLDER = f"{sys.executable} -m tests.unit.cli.held_program 2 never --"


class Shell:
    """An interactive shell with job control."""

    def __init__(self) -> None:
        self._keyboard, self._screen = os.openpty()
        name = os.ttyname(self._screen)
        # The first terminal that a session leader opens becomes its controlling terminal.
        self._process = subprocess.Popen(
            ["sh", "-c", f"exec sh -i <{name} >{name} 2>&1"],
            start_new_session=True,
            env={**os.environ, "PS1": PROMPT, "ENV": ""},
        )
        self._output = ""
        self.expect(PROMPT)

    def type(self, text: str) -> None:
        """Type `text` as a line, or as a control key if it is a single character."""
        os.write(self._keyboard, text.encode() + (b"\n" if len(text) != 1 else b""))

    def expect(self, pattern: str) -> str:
        """Wait for `pattern`, then consume and return the output through the match."""
        deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
        while not (match := re.search(pattern, self._output)):
            assert time.monotonic() < deadline, f"no {pattern!r} in {self._output!r}"
            if select.select([self._keyboard], [], [], 0.1)[0]:
                self._output += os.read(self._keyboard, 4096).decode(errors="replace")
        shown, self._output = self._output[: match.end()], self._output[match.end() :]
        return shown

    def close(self) -> None:
        """Hang up the terminal. Repeated calls have no effect."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait(WAIT_TIMEOUT_SECONDS)
            os.close(self._keyboard)
            os.close(self._screen)


@pytest.fixture
def shell() -> Iterator[Shell]:
    shell = Shell()
    try:
        yield shell
    finally:
        shell.close()


CTRL_C, CTRL_Z = "\x03", "\x1a"


def test_command_reads_terminal_and_shell_regains_it(shell: Shell) -> None:
    shell.type(f"{HELD} sh -c 'echo name?; read name; echo hello $name'")
    shell.expect(r"name\?\r\n")
    shell.type("ada")
    shell.expect("hello ada")
    shell.expect("lock released")
    shell.expect(PROMPT)
    shell.type("echo code $?")
    shell.expect("code 0")


def test_ctrl_c_reaches_command(shell: Shell) -> None:
    shell.type(
        f"""{HELD} sh -c 'trap "echo ouch; exit 4" INT; echo go; while :; do sleep 0.01; done'"""
    )
    shell.expect(r"go\r\n")
    shell.type(CTRL_C)
    shell.expect("ouch")
    shell.expect("lock released")
    shell.expect(PROMPT)
    shell.type("echo code $?")
    shell.expect("code 4")


def test_ctrl_z_suspends_and_fg_resumes(shell: Shell) -> None:
    shell.type(f"{HELD} sh -c 'echo begun; read line; echo got $line'")
    shell.expect(r"begun\r\n")
    shell.type(CTRL_Z)
    shell.expect("kvorum: suspended: the place will be lost within 1000 s")
    shell.expect("Stopped")
    shell.expect(PROMPT)
    shell.type("echo still $((40 + 2))")
    shell.expect("still 42")
    shell.type("fg")
    shell.expect("held_program")
    shell.type("this")
    shell.expect("got this")
    shell.expect("lock released")
    shell.expect(PROMPT)


def test_fg_resumes_nested_commands_that_read_in_the_background(shell: Shell) -> None:
    shell.type(f"{HELD} {HELD} sh -c 'read line; echo got $line' &")
    shell.type("until ps -o stat= $! | grep -q T; do sleep 0.01; done; echo re''suming; fg")
    shell.expect("resuming")
    shell.type("this")
    assert shell.expect("got this|not found").endswith("got this")


def test_nested_command_in_pipeline_reads_terminal(shell: Shell) -> None:
    shell.type(f"{HELD} {HELD} sh -c 'read line; echo got $line' | cat")
    shell.type("this")
    assert shell.expect("got this|suspended").endswith("got this")


def test_command_reads_terminal_if_sigttin_is_ignored(shell: Shell) -> None:
    shell.type(f"(trap '' TTIN; {HELD} sh -c 'read line; echo got $line.') | cat")
    shell.type("this")
    assert shell.expect(r"got \w*\.").endswith("got this.")


def test_orphaned_command_that_reads_terminal_is_killed(shell: Shell, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    script = f"until [ -e {gate} ]; do sleep 0.01; done; read line </dev/tty"
    shell.type(f"( ({HELD} sh -c '{script}'; echo code $?) & ); touch {gate}")
    assert shell.expect("lock released|suspended").endswith("lock released")
    shell.expect("code 137")


def test_command_suspended_beyond_ttl_is_killed(shell: Shell) -> None:
    shell.type(f"{SHORT_TTL_HOLDER} sh -c 'echo pid $$.; read line'")
    pid = re.findall(r"pid (\d+)\.", shell.expect(r"pid \d+\."))[0]
    shell.type(CTRL_Z)
    shell.expect("Stopped")
    shell.type(f"while kill -0 {pid} 2>&-; do :; done; echo it is gone")
    shell.expect("gone\r\n")


def test_jobs_of_inner_shell_are_killed_with_holder(shell: Shell) -> None:
    shell.type(f"{HELD} sh -i")
    holder = int(re.findall(r"(\d+)\r\n", shell.expect(r"\d+\r\n"))[-1])
    shell.expect(PROMPT)
    shell.type("trap '' TERM; sleep 1000 & echo job $! of $$.")
    output = shell.expect(r"job \d+ of \d+\.")
    job, inner = map(int, re.findall(r"job (\d+) of (\d+)\.", output)[0])
    assert os.getpgid(job) == job, "a job has its own process group"
    assert groups_below(inner) == [inner, job]
    os.kill(holder, signal.SIGKILL)
    shell.expect("Killed")
    shell.type(f"while kill -0 {job} 2>&-; do :; done; echo it is gone")
    shell.expect("gone\r\n")


def test_command_finishes_after_terminal_hangup(shell: Shell, tmp_path: Path) -> None:
    gate, done = tmp_path / "gate", tmp_path / "done"
    script = f"echo begun; while [ ! -e {gate} ]; do sleep 0.01; done"
    shell.type(f"(trap '' HUP; {HELD} sh -c '{script}' 2>/dev/null; echo $? >{done}) &")
    shell.expect(r"begun\r\n")
    shell.close()
    gate.touch()
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not (done.exists() and done.read_text()):
        assert time.monotonic() < deadline, "the program hangs on a closed terminal"
    assert done.read_text() == "0\n"


def test_terminal_is_usable_from_either_side_of_pipeline(shell: Shell) -> None:
    reader = "sh -c 'cat; read line </dev/tty; echo read $line'"
    shell.type(f"{HELD} echo data | {reader}")
    shell.expect(r"data\r\n")
    shell.type("typed")
    shell.expect("read typed")
    shell.expect(PROMPT)
    shell.type(f"echo data | {HELD} sh -c 'cat; read line </dev/tty; echo read $line'")
    shell.expect(r"data\r\n")
    shell.type("again")
    shell.expect("read again")


def test_lend_without_terminal_returns_false() -> None:
    code = (
        "from kvorum_cli.guarded.terminal import Terminal\n"
        "with Terminal() as terminal: print(terminal.lend(1), terminal.take_back(1))"
    )
    command = [sys.executable, "-c", code]
    assert subprocess.check_output(command, start_new_session=True) == b"False False\n"
    with Terminal() as terminal:
        assert not terminal.has(0), "process group 0 does not exist"
