"""Running a command for as long as something is held: a lock, a leadership or a job.

The command does not run unheld. The holder knows for how long it holds for certain, even if the
cluster is out of reach. When nearly all of that time is gone the command is told to end, and it is
killed a moment before the cluster can let somebody else in. It has a process group of its own, and
all of it ends with the command.

Killing is left to a ``watchdog``, which does it also when this process was killed. To whoever
started it ``kvorum lock NAME -- COMMAND`` behaves like COMMAND: same terminal, signals and exit
code.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from types import TracebackType
from typing import BinaryIO, NamedTuple, Protocol, Self, TypeVar

from kvorum_cli.exits import DIED_BY_SIGNAL, Exit, Stop
from kvorum_cli.guarded import launcher, watchdog
from kvorum_cli.guarded.terminal import Terminal
from kvorum_cli.signals import handling_signals
from kvorum_cli.views.output import as_typed, write_note

PASSED_ON = (
    signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP, signal.SIGUSR1,
    signal.SIGUSR2, signal.SIGWINCH,
)  # fmt: skip
"""Signals that are for the command, although we get them."""
BARE_PYTHON = (sys.executable, "-I", "-S")

LOOK_SHARE, LOOK_SECONDS_MAX = 0.1, 1.0
"""The part of a ttl after which the watchdog is told again until when the command may run."""
GRACE_SHARE = 0.25
"""The part of a ttl, at most, that is left when a command is told to end."""
SPARE_SHARE, SPARE_SECONDS_MAX = 0.05, 1.0
"""The part of a ttl by which it is killed too early: a kill takes a moment."""
DRIFT_SHARE = 0.001
"""The part of a ttl by which both come earlier still: the clock of the cluster may be faster."""


class Schedule(NamedTuple):
    """When a command gets SIGTERM and SIGKILL, in seconds that are left of what it needs."""

    tell_at: float
    kill_at: float
    look_every: float

    @classmethod
    def of(cls, ttl: float) -> Self:
        """For what is held for ``ttl`` seconds without being renewed."""
        drift = DRIFT_SHARE * ttl
        return cls(
            tell_at=min(GRACE_SHARE * ttl, watchdog.GRACE_SECONDS) + drift,
            kill_at=min(SPARE_SHARE * ttl, SPARE_SECONDS_MAX) + drift,
            look_every=min(LOOK_SHARE * ttl, LOOK_SECONDS_MAX),
        )

    def pause(self, remaining: float) -> float:
        """Seconds until the next look at what remains; 0: it is time for SIGTERM."""
        return max(0.0, min(self.look_every, remaining - self.tell_at))


class Held(Protocol):
    """A lock or a leadership, as the SDK has it."""

    @property
    def lost(self) -> asyncio.Event:
        """Set when it is gone."""

    @property
    def remaining(self) -> float:
        """For how many seconds it is held for certain."""


H = TypeVar("H", bound=Held)


async def run_while_held(
    taking: AbstractAsyncContextManager[H],
    command: Sequence[str],
    *,
    name: str,
    ttl: float,
    variables: Callable[[H], Mapping[str, str]],
    stdin: BinaryIO | None = None,
    must_succeed: bool = False,
) -> int:
    """Takes what the command needs, runs it, and gives that back; the exit code.

    ``name`` says what is held, in messages; ``ttl`` is how many seconds it is held without being
    renewed; ``variables`` are added to the environment; ``stdin`` is a file to read instead of our
    own standard input. Raises Stop when there is no such program, when the command had to be
    stopped because what it needs was lost, and with ``must_succeed`` when it failed.
    """
    waiting = asyncio.current_task()
    assert waiting is not None, "a coroutine runs in a task"
    received: list[int] = []
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # who ignores it never learns of a child's end

    def give_up(number: int) -> None:
        received.append(number)
        waiting.cancel()

    # Whoever is told to end while it waits leaves the line, for the sake of those behind it.
    with handling_signals([signal.SIGTERM, signal.SIGHUP], give_up):
        try:
            async with HeldCommand(command, name, ttl, stdin) as running, taking as held:
                code = await running.run(held, variables(held))
                if code and must_succeed:
                    raise Stop(code, f"the command failed with exit code {code}: {name} is free")
                return code
        except asyncio.CancelledError:
            if not received:
                raise
            return DIED_BY_SIGNAL + received[0]


class HeldCommand:
    """A command that runs while something is held; nothing of it outlives the ``async with``."""

    def __init__(
        self, command: Sequence[str], name: str, ttl: float, stdin: BinaryIO | None
    ) -> None:
        self._name = name
        self._ttl = ttl
        self._schedule = Schedule.of(ttl)
        self._terminal = Terminal()
        self._ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        path = find_program(command[0])
        self._mark = watchdog.new_mark()
        read_end, write_end = os.pipe()
        self._variables = open(write_end, "wb")  # noqa: SIM115 - closed when all is written
        self._process = subprocess.Popen(
            [*BARE_PYTHON, launcher.__file__, str(read_end), path, *command],
            stdin=stdin,
            pass_fds=[read_end],
            process_group=0,
            env={**os.environ, watchdog.MARK_VARIABLE: self._mark},
        )
        os.close(read_end)
        self._group = self._process.pid
        self._watchdog = self._start_watchdog()
        self._stack = ExitStack()

    def _start_watchdog(self) -> subprocess.Popen[bytes]:
        """In a session of its own, where nobody ends it by accident together with us."""
        command = [*BARE_PYTHON, watchdog.__file__, str(self._group), self._mark]
        return subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    async def __aenter__(self) -> Self:
        self._stack.enter_context(self._terminal)
        self._stack.enter_context(handling_signals([signal.SIGCHLD], lambda _: self._look()))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._stack:
            await self._end()

    async def run(self, held: Held, variables: Mapping[str, str]) -> int:
        """Runs the command to its end; its exit code. Raises Stop when it had to be stopped."""
        with handling_signals(PASSED_ON, lambda number: watchdog.send(self._group, number)):
            self._allow(held.remaining)
            self._terminal.lend_all(self._group)
            with suppress(BrokenPipeError), self._variables:  # somebody may have killed it
                self._variables.write(json.dumps(dict(variables)).encode())
            losing = asyncio.create_task(self._until_lost(held))
            try:
                await asyncio.wait((self._ended, losing), return_when=asyncio.FIRST_COMPLETED)
                is_lost = not self._ended.done()
                if is_lost:
                    write_note(f"{self._name} {losing.result()}: the command is stopped")
            finally:
                losing.cancel()
                await self._end()
            if not is_lost:
                if not self._was_killed_overdue():
                    return self._ended.result()
                write_note(f"{self._name} was lost while this process stood still")
            raise Stop(Exit.LOST)

    async def _until_lost(self, held: Held) -> str:
        """Lets the command run for as long as it may; what has happened then."""
        while pause := self._schedule.pause(remaining := held.remaining):
            self._allow(remaining)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await held.lost.wait()
        self._allow(remaining)
        return "was lost" if held.lost.is_set() else "could not be renewed"

    def _allow(self, seconds: float) -> None:
        """Tells the watchdog for how long the command may run."""
        until = watchdog.now() + seconds - self._schedule.kill_at
        assert self._watchdog.stdin is not None, "it was started with a pipe"
        try:
            os.write(self._watchdog.stdin.fileno(), watchdog.DEADLINE.pack(until))
        except BrokenPipeError:  # somebody has killed it
            self._watchdog.communicate()
            self._watchdog = self._start_watchdog()
            self._allow(seconds)

    def _was_killed_overdue(self) -> bool:
        """Whether the watchdog has ended the command because we gave it no more time."""
        killed = self._process.returncode == -signal.SIGKILL
        return killed and self._watchdog.returncode == watchdog.OVERDUE

    def _look(self) -> None:
        """Looks what has become of the command; called after every change of a child."""
        while not self._ended.done():
            group, status = os.waitpid(self._group, os.WNOHANG | os.WUNTRACED)
            if not group:
                return
            if os.WIFSTOPPED(status):
                note = f"suspended: {self._name} is lost within {self._ttl:g} s"
                self._terminal.suspend(group, os.WSTOPSIG(status), note)
                continue
            code = self._process.returncode = os.waitstatus_to_exitcode(status)
            self._ended.set_result(code if code >= 0 else DIED_BY_SIGNAL - code)
            self._terminal.take_back(group)

    async def _end(self) -> None:
        """Returns when the command, and what is left of its group, has ended; idempotent."""
        self._variables.close()
        await asyncio.to_thread(self._watchdog.communicate)
        if self._watchdog.returncode not in (0, watchdog.OVERDUE):  # somebody has killed it
            watchdog.end(self._group, self._mark, until=0.0)
        await self._ended


def find_program(name: str) -> str:
    """The path of a program. Raises Stop when there is none, before anybody waits for a lock."""
    path = shutil.which(name)
    if path is not None:
        return path
    if os.path.dirname(name) and os.path.exists(name):
        if os.path.isdir(name):
            raise Stop(Exit.CANNOT_RUN, f"cannot run {name}: it is a directory")
        raise Stop(Exit.CANNOT_RUN, f"cannot run {name}: it is no program; 'chmod +x' makes it one")
    hint = f"; for the syntax of a shell: sh -c {as_typed(name)}" if " " in name else ""
    raise Stop(Exit.NO_PROGRAM, f"there is no program {name!r}{hint}")
