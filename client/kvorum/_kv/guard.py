"""Telling the body of an ``async with`` that the lock or the lease it relies on is lost.

``lost`` is an event to look at or to wait for. The ``async with`` raises at its end, unless the
body has failed by itself. With ``cancel`` the body is interrupted, and the error takes the place of
the CancelledError, as with ``asyncio.timeout``; nobody can do that to a thread. None of it stops a
write that is on its way already. Only the resource can, by a fencing token.
"""

import asyncio
from collections.abc import Callable

from kvorum._errors import InvalidRequest, KvorumError
from kvorum._io.loop_thread import is_for_thread


class Loss(asyncio.Event):
    """The event of a loss. ``reason`` is asked whenever somebody looks, from any thread: why what a
    body relies on is gone, nothing while it is there. For nothing sets an event while a body blocks
    the event loop, or the whole process stands still.
    """

    def __init__(self) -> None:
        super().__init__()
        self.reason: Callable[[], str] = str

    def is_set(self) -> bool:
        """Whether it is lost at this very moment."""
        return super().is_set() or bool(self.reason())


class LossGuard:
    """Watches over one body at a time, and those inside of it. ``error`` makes what is raised from
    the reason.
    """

    def __init__(self, error: type[KvorumError], name: str, *, cancel: bool) -> None:
        if cancel and is_for_thread():
            raise InvalidRequest("cancel_on_loss interrupts a task; a thread has to look at 'lost'")
        self.lost = Loss()
        self._error = error
        self._name = name
        self._cancel = cancel
        self._reason = ""
        self._bodies = 0
        """One inside of the other: a lock may be entered again."""
        self._task: asyncio.Task[object] | None = None
        self._cancelling = 0
        self._has_struck = False

    def reset(self, reason: Callable[[], str]) -> None:
        """What a body may rest on is there (again); ``reason`` says when it is gone, see Loss."""
        self.lost.clear()
        self.lost.reason = reason
        self._reason = ""
        self._bodies = 0
        self._has_struck = False

    def enter(self) -> None:
        """The present task begins the body."""
        self._bodies += 1
        if self._cancel and self._bodies == 1:
            self._task = asyncio.current_task()
            assert self._task is not None, "a body runs in a task"
            self._cancelling = self._task.cancelling()

    def lose(self, reason: str) -> None:
        """It is gone."""
        self._reason = reason
        self.lost.set()
        if self._task is not None:
            self._has_struck = self._task.cancel()

    def exit(self, error: BaseException | None) -> KvorumError | None:
        """The body has ended, with this error; what must be raised instead, if anything."""
        task = self._task
        self._bodies -= 1
        if not self._bodies:
            self._task = None
        if not self.lost.is_set():
            return None
        if self._has_struck and task is not None:
            self._has_struck = False
            was_cancelled = task.uncancel() > self._cancelling
            if isinstance(error, asyncio.CancelledError):
                return None if was_cancelled else self.failure()
        return self.failure() if error is None else None

    def failure(self) -> KvorumError:
        """What there is to say about the loss."""
        return self._error(f"{self._name} was lost: {self._reason or self.lost.reason()}")
