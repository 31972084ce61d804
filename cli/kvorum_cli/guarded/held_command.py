"""Run a command only while the CLI holds a lock, an election's leadership or a job from a queue.

Each of these is held through a lease. The CLI knows the earliest time at which the lease can
expire, even if the cluster is unreachable. If the lease is not renewed, the command gets SIGTERM
shortly before that time, and SIGKILL just before another client could take over. The command
runs in its own process group, and the signals go to the whole group.

A ``watchdog`` process sends these signals, so they are sent even if this process is killed. To its
caller, ``kvorum lock NAME -- COMMAND`` behaves like COMMAND: same terminal, file descriptors,
signals and exit code.
"""

import asyncio
import json
import math
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from types import TracebackType
from typing import BinaryIO, NamedTuple, Protocol, Self

from kvorum_cli.exits import DIED_BY_SIGNAL, Exit, Stop, require_unix
from kvorum_cli.guarded import launcher, watchdog
from kvorum_cli.guarded.terminal import Terminal
from kvorum_cli.holding import CommandFence
from kvorum_cli.signals import available_signals, handling_signals
from kvorum_cli.views.output import write_note
from kvorum_proto.text.quoting import as_typed

FORWARDED_SIGNALS = available_signals(
    "SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGTSTP", "SIGCONT", "SIGUSR1", "SIGUSR2", "SIGWINCH"
)
STOP_SIGNALS = available_signals("SIGINT", "SIGTERM", "SIGQUIT")
"""The forwarded signals by which the user asks the command to exit."""
CHILDREN_SECONDS = 5.0
"""How long background processes may continue after the command has exited, by default."""
CHILDREN_POLL_SECONDS = 0.1
CHILDREN_SHOWN_MAX = 5
BARE_PYTHON = (sys.executable, "-I", "-S")

# Each share is a fraction of the lease's TTL.
POLL_SHARE = 0.1
"""The interval between checks of the lease; at most `POLL_SECONDS_MAX`."""
POLL_SECONDS_MAX = 1.0
GRACE_SHARE = 0.25
"""How long before the expiry the command gets SIGTERM; at most `watchdog.GRACE_SECONDS`."""
SPARE_SHARE = 0.05
"""How long before the expiry the command gets SIGKILL, which needs time to take effect; at most
`SPARE_SECONDS_MAX`.
"""
SPARE_SECONDS_MAX = 1.0
DRIFT_SHARE = 0.001
"""The margin for clock drift: a lease of 1000 seconds is assumed to expire one second early."""


class Schedule(NamedTuple):
    """When to stop a command whose lease is not being renewed.

    ``terminate_at`` and ``kill_at`` are the lease's remaining seconds at SIGTERM and at SIGKILL.
    """

    terminate_at: float
    kill_at: float
    poll_interval: float

    @classmethod
    def of(cls, ttl: float) -> Self:
        drift = DRIFT_SHARE * ttl
        return cls(
            terminate_at=min(GRACE_SHARE * ttl, watchdog.GRACE_SECONDS) + drift,
            kill_at=min(SPARE_SHARE * ttl, SPARE_SECONDS_MAX) + drift,
            poll_interval=min(POLL_SHARE * ttl, POLL_SECONDS_MAX),
        )

    def pause(self, remaining: float) -> float:
        """Return the seconds until the next check, or 0 if the lease is about to expire."""
        return max(0.0, min(self.poll_interval, remaining - self.terminate_at))


class Held(Protocol):
    @property
    def lost(self) -> asyncio.Event:
        """Set when the hold is lost."""

    @property
    def remaining(self) -> float:
        """The seconds for which the hold is guaranteed to last."""


class FinalStop(Stop):
    """A failure after the user has asked the command to exit, which must not be retried."""


async def run_while_held[H: Held](
    acquisition: AbstractAsyncContextManager[H],
    command: Sequence[str],
    *,
    name: str,
    ttl: float,
    variables: Callable[[H, CommandFence], Mapping[str, str]],
    stdin: BinaryIO | None = None,
    describe_failure: Callable[[H, int], str] | None = None,
    wait_children: bool = False,
) -> int:
    """Run `command` inside `acquisition`, which holds the resource, and return its exit code.

    `name` describes the resource in messages, and `ttl` is its lease duration in seconds.
    `variables` returns additional environment variables. `stdin` replaces the inherited standard
    input. With `wait_children`, processes that outlive the command are awaited without a time
    limit.

    Raise Stop if the program does not exist, if the resource was lost, or if the command failed and
    `describe_failure` supplies a message.
    """
    require_unix(f"running a command while holding {name}")
    waiting = asyncio.current_task()
    assert waiting is not None, "a coroutine runs in a task"
    received: list[int] = []
    stopped: Stop | None = None
    # SIGCHLD reports the command's exit, but the parent process may have ignored or blocked it.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})

    def give_up(number: int) -> None:
        received.append(number)
        waiting.cancel()

    # On termination, leave the wait queue so that later waiters are not blocked.
    with handling_signals([signal.SIGTERM, signal.SIGHUP], give_up), CommandFence() as fence:
        running = HeldCommand(command, name, ttl, stdin)
        try:
            async with running, acquisition as held:
                code = await running.run(
                    held, variables(held, fence), math.inf if wait_children else CHILDREN_SECONDS
                )
                is_unfinished = wait_children and running.has_stopped_children
                if not (code or is_unfinished):
                    fence.end()
                    return code
                if describe_failure is None:
                    return code
                # A `Job` learns its outcome only from the exception that ends its block. Raise the
                # exception that the job should record now, and the `Stop` for the user after the
                # block.
                if running.was_interrupted():
                    stopped = Stop(code, released_after_failure(name, code))
                    raise asyncio.CancelledError  # the delivery does not count as a failure
                stopped = Stop(code, describe_failure(held, code))
                raise ChildProcessError(f"exit code {code}")  # stored as the job's last error
        except (asyncio.CancelledError, ChildProcessError) as error:
            if stopped is not None:
                raise stopped from None
            if received and isinstance(error, asyncio.CancelledError):
                return DIED_BY_SIGNAL + received[0]
            raise
        except Stop as stop:
            if running.was_interrupted():
                raise FinalStop(stop.code, str(stop)) from None
            raise


def released_after_failure(name: str, code: int) -> str:
    outcome = f"failed with exit code {code}" if code else "was interrupted"
    return f"the command {outcome}, so {name} was released back to the queue"


class HeldCommand:
    """A supervised child process. It and its descendants are terminated when the block ends."""

    def __init__(
        self, command: Sequence[str], name: str, ttl: float, stdin: BinaryIO | None
    ) -> None:
        self._name = name
        self._ttl = ttl
        self._schedule = Schedule.of(ttl)
        self._terminal = Terminal()
        self._ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """The command's exit code, which is 128 + N after the signal N."""
        self._is_stopping = False
        """Whether a stop signal has arrived, so that the command's children are not awaited."""
        self._was_signalled = False
        """Whether this process itself has received a stop signal."""
        self._has_children = False
        """Whether any process has outlived the command."""
        self.has_stopped_children = False
        """Whether a stop signal may have ended processes that outlived the command."""
        path = find_program(command[0])
        self._marker = watchdog.new_marker()
        read_end, write_end = os.pipe()
        os.set_inheritable(read_end, True)
        self._variables = open(write_end, "wb")  # noqa: SIM115 - closed after the write
        """The pipe on which ``launcher.py`` waits for the command's environment variables."""
        self._process = subprocess.Popen(
            [*BARE_PYTHON, launcher.__file__, str(read_end), path, *command],
            stdin=stdin,
            close_fds=False,  # descriptors that Python has opened are still closed on exec
            process_group=0,
            env={**os.environ, watchdog.MARKER_VARIABLE: self._marker},
        )
        os.close(read_end)
        self._group = self._process.pid
        watchdog.mark(self._process.pid, self._marker)
        self._watchdog = self._start_watchdog()
        self._stack = ExitStack()

    def _start_watchdog(self) -> subprocess.Popen[bytes]:
        # Use a new POSIX session, so that signals to the CLI's process group miss the watchdog.
        command = [*BARE_PYTHON, watchdog.__file__, str(self._group), self._marker]
        return subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    async def __aenter__(self) -> Self:
        self._stack.enter_context(self._terminal)
        self._stack.enter_context(handling_signals([signal.SIGCHLD], lambda _: self._check_child()))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._stack:
            await self._end()

    async def run(self, held: Held, variables: Mapping[str, str], children_seconds: float) -> int:
        """Run the command, wait up to `children_seconds` for its children, and return its exit
        code. Raise Stop if `held` is lost first.
        """
        with handling_signals(FORWARDED_SIGNALS, self._forward):
            self._allow(held.remaining)
            self._terminal.lend_if_interactive(self._group)
            # The launcher starts the command when it has read the variables.
            with suppress(BrokenPipeError), self._variables:  # the launcher may have been killed
                self._variables.write(json.dumps(dict(variables)).encode())
            loss_task = asyncio.create_task(self._until_lost(held))
            try:
                await asyncio.wait((self._ended, loss_task), return_when=asyncio.FIRST_COMPLETED)
                if not (loss_task.done() and loss_task.result()):
                    await self._wait_for_children(children_seconds, loss_task)
                # The loss can precede the first scan for children.
                is_lost = loss_task.done() and (loss_task.result() or self._has_children)
            finally:
                loss_task.cancel()
                await self._end()
            if not is_lost:
                if not self._was_killed_overdue():
                    return self._ended.result()
                write_note(f"{self._name} was lost while this process was paused")
            raise Stop(Exit.LOST)

    def was_interrupted(self) -> bool:
        """Return whether the user has asked the command to exit. The command must have ended."""
        code = self._ended.result()
        # The terminal sends Ctrl-C to the command, not to this process.
        is_from_keyboard = code - DIED_BY_SIGNAL in (signal.SIGINT, signal.SIGQUIT) and os.isatty(0)
        return self._was_signalled or is_from_keyboard

    def _forward(self, number: int) -> None:
        if number in (*STOP_SIGNALS, signal.SIGHUP):
            self._check_child()  # Python handles these signals before an earlier, pending SIGCHLD
        # A running command may use SIGHUP to reload its configuration, which is not a stop.
        is_hangup = number == signal.SIGHUP and self._ended.done()
        if number in STOP_SIGNALS or is_hangup:
            self._is_stopping = self._was_signalled = True
            self.has_stopped_children = self._ended.done()
        # After the command's exit, nothing would resume its suspended children.
        if number != signal.SIGTSTP or not self._ended.done():
            watchdog.send(self._group, number)

    async def _wait_for_children(self, seconds: float, loss: asyncio.Task[bool]) -> None:
        """Wait for the processes that outlive the command, and report those that remain."""
        deadline = watchdog.now() + seconds
        # Ctrl-C reaches only the command, so infer the stop signal from its exit code.
        if self._ended.result() - DIED_BY_SIGNAL in STOP_SIGNALS:
            self._is_stopping = True
        # One scan can miss a process whose parent forks and exits during the scan.
        while children := await self._children() or await self._children():
            self._has_children = True
            is_late = watchdog.now() >= deadline
            if is_late or self._is_stopping or loss.done():
                self.has_stopped_children = self._is_stopping
                names = ", ".join(children[:CHILDREN_SHOWN_MAX])
                if len(children) > CHILDREN_SHOWN_MAX:
                    names += f" and {len(children) - CHILDREN_SHOWN_MAX} more"
                remedy = "; use --wait-children to let them finish" if is_late else ""
                write_note(f"terminating processes that outlived the command: {names}{remedy}")
                return
            await asyncio.wait([loss], timeout=CHILDREN_POLL_SECONDS)

    async def _children(self) -> list[str]:
        return await asyncio.to_thread(watchdog.survivors, self._group, self._marker)

    async def _until_lost(self, held: Held) -> bool:
        """Keep extending the watchdog's deadline until `held` is lost or about to expire. Return
        whether the command or one of its children may still be running.
        """
        while True:
            remaining = held.remaining
            pause = self._schedule.pause(remaining)
            if not pause:
                break
            self._allow(remaining)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await held.lost.wait()
        # If this process was paused, the watchdog has killed the command and SIGCHLD is pending.
        self._check_child()
        if self._ended.done() and not self._has_children:
            return False
        reason = "was lost" if held.lost.is_set() else "could not be renewed"
        self._allow(remaining)  # 0 if the hold is lost, so the watchdog sends SIGKILL immediately
        write_note(f"{self._name} {reason}: the command is stopped")
        return True

    def _allow(self, seconds: float) -> None:
        """Move the watchdog's deadline to shortly before the lease expires in `seconds`."""
        until = watchdog.now() + seconds - self._schedule.kill_at
        assert self._watchdog.stdin is not None, "it was started with a pipe"
        try:
            os.write(self._watchdog.stdin.fileno(), watchdog.DEADLINE.pack(until))
        except BrokenPipeError:
            if self._watchdog.wait() in watchdog.OVERDUE_CODES:
                return  # keep this watchdog, because `_was_killed_overdue` needs its exit code
            # The watchdog itself was killed.
            self._watchdog.communicate()
            self._watchdog = self._start_watchdog()
            self._allow(seconds)

    def _was_killed_overdue(self) -> bool:
        """Return whether the watchdog killed the command because its deadline had passed."""
        # A paused CLI cannot have seen the children of a command that exited during the pause.
        if self._watchdog.returncode == watchdog.OVERDUE_WITH_CHILDREN:
            return True
        killed = self._has_children or self._process.returncode == -signal.SIGKILL
        return killed and self._watchdog.returncode == watchdog.OVERDUE

    def _check_child(self) -> None:
        """Handle SIGCHLD: record the exit code, or apply job control after a suspension."""
        while not self._ended.done():
            group, status = os.waitpid(self._group, os.WNOHANG | os.WUNTRACED)
            if not group:
                return
            if os.WIFSTOPPED(status):
                note = f"suspended: {self._name} will be lost within {self._ttl:g} s"
                self._terminal.suspend(group, os.WSTOPSIG(status), note)
                continue
            code = self._process.returncode = os.waitstatus_to_exitcode(status)
            self._ended.set_result(code if code >= 0 else DIED_BY_SIGNAL - code)
            self._terminal.take_back(group)

    async def _end(self) -> None:
        """Terminate the command and its process group, and wait for them to exit. Idempotent."""
        self._variables.close()
        # `communicate` closes the pipe, which makes the watchdog terminate the command.
        await asyncio.to_thread(self._watchdog.communicate)
        if self._watchdog.returncode not in (0, *watchdog.OVERDUE_CODES):  # the watchdog was killed
            watchdog.end(self._group, self._marker, until=0.0)  # sends SIGKILL immediately
        await self._ended


def find_program(name: str) -> str:
    """Return the path of the executable `name`, or raise Stop if it is missing or cannot be run.
    Call this before waiting for a lock, so that a mistyped command fails immediately.
    """
    path = shutil.which(name)
    if path is not None:
        return path
    if os.path.dirname(name) and os.path.exists(name):
        if os.path.isdir(name):
            raise Stop(Exit.CANNOT_RUN, f"cannot run {name}: it is a directory")
        raise Stop(
            Exit.CANNOT_RUN, f"cannot run {name}: it is not executable; run 'chmod +x' on it"
        )
    hint = f"; to use shell syntax, run sh -c {as_typed(name)}" if " " in name else ""
    raise Stop(Exit.NO_PROGRAM, f"command not found: {name!r}{hint}")
