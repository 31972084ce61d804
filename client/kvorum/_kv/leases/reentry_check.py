"""Prevent concurrent use of an object that supports only one `async with` block at a time.

Entering takes time, so two tasks that share the object by mistake could both enter, and one would
release what the other still uses. The second entry is rejected before it acquires anything.
"""

from types import TracebackType

from kvorum._errors import InvalidRequest


class ReentryCheck:
    """Raises `InvalidRequest` with `message` for a second entry.

    The protected object runs its `__aenter__` code inside `with check:`, and calls `check.leave()`
    on exit.

    >>> check = ReentryCheck("this Job object is already in use")
    >>> with check:
    ...     pass
    >>> with check:
    ...     pass
    Traceback (most recent call last):
        ...
    kvorum.InvalidRequest: this Job object is already in use
    >>> check.leave()
    """

    def __init__(self, message: str) -> None:
        self._message = message
        self._is_taken = False

    def __enter__(self) -> None:
        if self._is_taken:
            raise InvalidRequest(self._message)
        self._is_taken = True

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_taken = error is None  # if entering fails, `leave` is never called

    def leave(self) -> None:
        self._is_taken = False
