"""The copies of a twin in forked children.

A forked child never runs its parent's async objects, which another thread may have left half
updated. Instead, an inherited `Client`, or a twin from `factory`, repeats the call that created it,
and forwards its calls to that copy. Other twins, such as watches, raise `ClientClosed` in a child.
"""

from collections.abc import Callable
from typing import Any, Self, cast

from kvorum._io.loop_thread import LoopThread
from kvorum._io.process import current_process


class Forkable:
    """The part of a twin that selects the object which runs a call in the current process."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._remake: Callable[[], Any] | None = None
        """Creates a copy in a forked child. None if the object stays with its process."""
        self._copies: dict[int, Any] = {}
        """The copies, by process."""
        self._active: Any = None
        """The copy that was acquired or entered last, or None for this twin."""

    def _local(self) -> Self:
        """Return the twin that runs calls in this process."""
        process = current_process()
        if process == self._thread.process or self._remake is None or self._thread.is_closed:
            return self
        if process not in self._copies:
            self._copies.setdefault(process, self._remake())  # atomic across threads
        return cast("Self", self._copies[process])

    def _activate(self) -> Self:
        """Return the twin to acquire or enter, whose state replaces any inherited state."""
        local = self._local()
        if local is not self:
            self._active = local
        return local

    def _holder(self) -> Self:
        """Return the twin that was acquired or entered last, in this process or in its parent."""
        return self if self._active is None else cast("Self", self._active)

    def _state(self) -> Self:
        """Return the twin whose properties apply in this process."""
        return self._local()

    def _release_inherited(self) -> bool:
        """If this twin is a `Reopening` that a forked child inherited, close it and return True."""
        return False
