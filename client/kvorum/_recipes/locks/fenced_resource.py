"""Fencing lets a resource distinguish the current lock holder from earlier ones.

A process may pause between checking its lock and writing, so only the resource can reject a stale
write. The resource's check of the fencing token and the write must be atomic, or a newer holder
could act between them.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager, ContextDecorator
from threading import Lock

from kvorum._cleanup import async_cleanup_manager
from kvorum._errors import StaleToken
from kvorum._interrupts import acquire_into
from kvorum._io.loop_lock import LoopLock

POLL_SECONDS = 0.001


class FencedResource:
    """Serializes access to a resource and rejects holders with outdated fencing tokens.

    Construct one for each protected resource. Threads use `access`, and the tasks of one event loop
    use `access_async`. Both wait while another holder has access.

    >>> resource = FencedResource()
    >>> with resource.access(34):
    ...     print("written by the holder")
    written by the holder
    >>> with resource.access(33):
    ...     print("written by an earlier holder")
    Traceback (most recent call last):
    kvorum.StaleToken: fencing token 33 is no longer valid: the resource has seen the newer token 34

    A database does not need this class. It can check the token in the statement that writes:

    >>> import sqlite3
    >>> database = sqlite3.connect(":memory:")
    >>> table = database.execute("CREATE TABLE report (name PRIMARY KEY, text, token INTEGER)")
    >>> def write(text: str, token: int) -> bool:
    ...     return 1 == database.execute(
    ...         "INSERT INTO report VALUES ('nightly', ?, ?) ON CONFLICT (name) DO UPDATE "
    ...         "SET text = excluded.text, token = excluded.token WHERE token <= excluded.token",
    ...         (text, token),
    ...     ).rowcount
    >>> write("by the holder", 34), write("by an earlier holder", 33)
    (True, False)
    >>> database.close()

    Args:
        remember: A function that durably stores the greater of its argument and the stored token,
            and returns that maximum. By default the highest token is kept only in memory.
    """

    def __init__(self, remember: Callable[[int], int] | None = None) -> None:
        self._newest = 0
        self._remember = remember or self._keep
        self._inside = Lock()
        self._turn = LoopLock()
        """Queues the tasks, so that only one of them polls `_inside`."""

    def _keep(self, token: int) -> int:
        self._newest = max(token, self._newest)
        return self._newest

    def _admit(self, token: int) -> None:
        newest = self._remember(token)
        if token < newest:
            raise StaleToken(
                f"fencing token {token} is no longer valid: the resource has seen the newer "
                f"token {newest}"
            )

    def access(self, token: int) -> AbstractContextManager[None, None]:
        """Check a fencing token, and run a `with` block with exclusive access to the resource.

        In a coroutine, the block must not await, because another task's `access` would then block
        the event loop.

        Args:
            token: The caller's fencing token.

        Returns:
            A context manager that holds the exclusive access.

        Raises:
            StaleToken: The resource has seen a greater token.

        Example::

            resource = FencedResource()
            with kv.lock("report") as lock, resource.access(lock.token):
                print("writing the report")
        """
        return _Access(self, token)

    @async_cleanup_manager
    async def access_async(self, token: int) -> AsyncGenerator[None]:
        """Check a fencing token, and run an `async with` block with exclusive access to the
        resource. The block may await.

        Args:
            token: The caller's fencing token.

        Returns:
            A context manager that holds the exclusive access.

        Raises:
            StaleToken: The resource has seen a greater token.

        Example::

            resource = FencedResource()
            async with kv.lock("report") as lock, resource.access_async(lock.token):
                print("writing the report")
        """
        async with self._turn.current():
            while not self._inside.acquire(blocking=False):  # held by a thread
                await asyncio.sleep(POLL_SECONDS)
            try:
                self._admit(token)
                yield
            finally:
                self._inside.release()


class _ExitOfLock:
    """A descriptor for `__exit__` that returns the thread lock's own method.

    A signal handler can raise before the first line of a Python method, but not of a C method.
    """

    def __get__(self, access: _Access | None, kind: type) -> Callable[..., None]:
        if access is None:  # looked up on the class
            return lambda access, *error: access.__exit__(*error)
        return access.resource._inside.__exit__


class _Access(ContextDecorator):
    """The result of `FencedResource.access`.

    An interrupted `contextmanager` would keep the resource locked as long as the exception exists.
    """

    def __init__(self, resource: FencedResource, token: int) -> None:
        self.resource = resource
        self._token = token

    def __enter__(self) -> None:
        acquired: list[bool] = []
        try:
            acquire_into(acquired, self.resource._inside.acquire)
            self.resource._admit(self._token)
        except BaseException:
            if acquired:
                self.resource._inside.release()
            raise

    __exit__ = _ExitOfLock()
