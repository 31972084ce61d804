"""Run the command of ``watch --exec`` through the shell, once per change.

A termination signal is forwarded to the running command. When the command and its descendants have
exited, this process terminates with the same signal. Processes that ignore the signal are killed
after a grace period. `watchdog.MARKER_VARIABLE` identifies them even after their
shell has exited.
"""

import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import Coroutine, Iterable, Mapping
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import IO, Any, Self

from kvorum_cli.exits import require_unix
from kvorum_cli.guarded.terminal import Terminal
from kvorum_cli.guarded.watchdog import GRACE_SECONDS, MARKER_VARIABLE, new_marker, process_tree_of
from kvorum_cli.signals import available_signals, handling_signals

END_SIGNALS = available_signals("SIGINT", "SIGTERM", "SIGHUP")
POLL_SECONDS = 0.05


class EventCommand:
    """Runs the command once per event, and handles termination signals during its block.

    The handlers stay installed between runs. Otherwise a signal that arrives just as a command
    exits would be lost.
    """

    def __init__(self, command: str) -> None:
        require_unix("running a command for each event")
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._marker = ""
        self._received: list[int] = []
        """The termination signals that arrived while a command was running."""
        self._is_cancelled = False
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(handling_signals(END_SIGNALS, self._on_signal))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stack.close()

    async def run(self, stdin_data: bytes, variables: Mapping[str, str]) -> int:
        """Run the command with `stdin_data` as input. Return its exit code, or -N after signal N.

        If the task is cancelled, still wait for the command to exit.
        """
        await asyncio.sleep(0)  # handle a pending signal before starting a command
        self._marker = new_marker()
        environment = {**os.environ, **variables, MARKER_VARIABLE: self._marker}
        # With a pipe, the command would read a truncated value if this process were killed.
        with _unnamed_file() as stdin:
            stdin.write(stdin_data)
            stdin.seek(0)
            stdin.flush()
            self._process = process = subprocess.Popen(
                ["sh", "-c", self._command], stdin=stdin, env=environment, close_fds=False
            )
        await self._wait_for(asyncio.to_thread(process.wait))
        while self._received and self._processes():
            await self._wait_for(asyncio.sleep(POLL_SECONDS))
        self._process = None
        if self._received:
            self._end_by(self._received[0])
            await asyncio.sleep(0)  # Ctrl-C cancels the task here
        if self._is_cancelled:
            raise asyncio.CancelledError
        return process.returncode

    async def _wait_for(self, waiting: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine to completion, even if the current task is cancelled.

        The cancellation is recorded and handled later, so that this process keeps forwarding
        signals to the running command.
        """
        task = asyncio.create_task(waiting)
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._is_cancelled = True
        task.result()

    def _on_signal(self, number: int) -> None:
        if self._process is None:
            self._end_by(number)
        else:
            self._forward_signal(number)

    def _end_by(self, number: int) -> None:
        """Pass the signal `number` to its original handler, which normally ends the process."""
        self._stack.close()
        signal.raise_signal(number)

    def _forward_signal(self, number: int) -> None:
        if not self._received:
            asyncio.get_running_loop().call_later(GRACE_SECONDS, self._send, signal.SIGKILL)
        self._received.append(number)
        with Terminal() as terminal:
            # The terminal already sent SIGINT to its foreground group. Do not send it twice.
            if number != signal.SIGINT or not terminal.has(os.getpgrp()):
                self._send(number)

    def _send(self, number: int) -> None:
        """Send signal `number` to the child process and each of its descendants."""
        # Do not signal the process group, because this process belongs to it too. Suspend the
        # processes first, so that none can fork a child that misses the signal.
        descendants: set[int] = set()
        while found := self._processes() - descendants:
            _send_to(found, signal.SIGSTOP)
            descendants |= found
        _send_to(descendants, number)
        _send_to(descendants, signal.SIGCONT)

    def _processes(self) -> set[int]:
        process = self._process
        assert process is not None, "it was started"
        shell = [process.pid] if process.returncode is None else []
        return set(process_tree_of(shell, self._marker))


def _unnamed_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):  # needs no writable directory, and keeps secrets off the disk
        return open(os.memfd_create("kvorum event"), "w+b")
    return tempfile.TemporaryFile()


def _send_to(processes: Iterable[int], number: int) -> None:
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process, number)
