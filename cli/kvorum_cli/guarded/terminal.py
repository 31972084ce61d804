"""Job control for a command that runs in its own process group.

Only the foreground process group can read from a terminal and receives Ctrl-C and Ctrl-Z. ``kvorum
lock`` runs its command in a separate group, so it acts like a shell: it moves the command to the
foreground, reclaims the terminal, and suspends itself when the command is suspended. In a pipeline,
other processes may need the terminal, so the command gets it only on demand, after SIGTTIN or
SIGTTOU.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Self

from kvorum_cli.guarded.watchdog import MARKER_VARIABLE, is_orphaned
from kvorum_cli.signals import available_signals
from kvorum_cli.views.output import write_note

STANDARD_STREAMS = (0, 1, 2)
WANTS_TERMINAL = available_signals("SIGTTIN", "SIGTTOU")
ORPHAN_NOTE = (
    "the command was killed, because it needs the terminal and the shell that started it in the "
    "background has exited; run it in the foreground, or without a terminal by using setsid"
)


class Terminal:
    def __init__(self) -> None:
        try:
            self._file: int | None = os.open(os.ctermid(), os.O_RDWR | os.O_NOCTTY)
        except OSError:  # no controlling terminal
            self._file = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def has(self, group: int) -> bool:
        """Return whether `group` is the terminal's foreground process group."""
        try:
            return self._file is not None and os.tcgetpgrp(self._file) == group
        except OSError:  # the terminal was closed
            return False

    def lend_if_interactive(self, group: int) -> None:
        if all(map(os.isatty, STANDARD_STREAMS)):
            self.lend(group)

    def lend(self, group: int) -> bool:
        """Move `group` to the foreground if this process is there. Return False otherwise."""
        return self._set_foreground(os.getpgrp(), group)

    def take_back(self, group: int) -> bool:
        """Move this process to the foreground if `group` is there. Return False otherwise."""
        return self._set_foreground(group, os.getpgrp())

    def _set_foreground(self, owner: int, group: int) -> bool:
        if self._file is None or not self.has(owner):
            return False
        with _unstoppable(), suppress(OSError):  # the terminal may have just been closed
            os.tcsetpgrp(self._file, group)
        return True

    def suspend(self, group: int, number: int, note: str) -> None:
        """Handle the suspension of the child's process `group` by the signal `number`.

        Normally, as after Ctrl-Z, print `note` and suspend the CLI too. When the shell resumes the
        CLI, resume the child.
        """
        if number in WANTS_TERMINAL and self._file is not None:
            # The child tried to use the terminal from the background.
            if not (self.lend(group) or self.has(group)):
                if is_orphaned():  # the child would retry forever, while the lease is renewed
                    os.killpg(group, signal.SIGKILL)
                    write_note(ORPHAN_NOTE)
                    return
                _request_terminal(number, note)
                self.lend(group)
            os.killpg(group, signal.SIGCONT)
            return
        had_terminal = self.take_back(group)
        is_background_stop = number == signal.SIGSTOP and not had_terminal
        if self._file is None or is_background_stop:
            return  # no shell would resume the CLI, so only the child stays suspended
        write_note(note)
        # Suspend the CLI's own process group, so that the shell sees the job as stopped.
        before = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.killpg(0, signal.SIGTSTP)  # blocks until the shell resumes this job
        signal.signal(signal.SIGTSTP, before)
        if had_terminal:
            self.lend(group)
        os.killpg(group, signal.SIGCONT)


def _request_terminal(number: int, note: str) -> None:
    """Suspend the CLI's process group with the signal `number`, as if it had used the terminal."""
    # An enclosing `kvorum lock` either lends the terminal immediately or prints its own note.
    if MARKER_VARIABLE not in os.environ and signal.getsignal(number) != signal.SIG_IGN:
        write_note(note)
    os.killpg(0, number)


@contextmanager
def _unstoppable() -> Iterator[None]:
    """Block SIGTTOU, so that a background process can call `tcsetpgrp` without being suspended."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
