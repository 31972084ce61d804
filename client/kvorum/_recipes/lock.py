"""Fair distributed locks, backed by leases.

The first contender in the queue holds the lock (see `wait_queue`). A process that pauses for longer
than `ttl` may keep acting after its lock has expired. The client therefore reports a loss before
another client can acquire the lock (see `guard`), and gives every holder a fencing token (see
`fencing`).
"""

import asyncio
import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Self, TypeVar, cast
from weakref import ref

from kvorum._blocking import (
    BlockingContext,
    BlockingEvent,
    acquiring,
    attribute,
    blocking,
    releasing,
)
from kvorum._errors import InvalidRequest, Locked, LockLost
from kvorum._io.loop_thread import calling_thread, current_owner
from kvorum._io.tracing import traced
from kvorum._io.user_warning import warn_application
from kvorum._kv.fence import Fence
from kvorum._kv.guard import LossGuard
from kvorum._operations import as_bytes, as_ttl_ms
from kvorum._recipes.client import Hold, RecipeClient
from kvorum._recipes.contender import Contender
from kvorum._recipes.wait_queue import WaitQueue
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes, Duration, Participant

F = TypeVar("F", bound=Callable[..., Any])

_task_holds: ContextVar[tuple[ref[Hold], ...]] = ContextVar("kvorum locks", default=())
"""The acquisitions of the current task, and those of its parents when they created it.

The references are weak because a hold's callbacks copy the context, which names the previous hold.
"""
_call_locks: ContextVar[tuple[tuple["Lock", "Lock"], ...]] = ContextVar("kvorum calls", default=())
"""The decorator and its copy for each enclosing call under a shared lock, innermost first."""


@traced("lock.", "_client.caller")
class Lock:
    """A distributed lock, granted in request order and acquired with `async with`.

    Created by `AsyncClient.lock`; do not construct it directly. `ReadWriteLock` and `Semaphore`
    also return locks.

    Pass the lock as `holding` to protect a write to kvorum. Pass `token` to any other resource,
    which should reject a token lower than one it has seen. A lock is also a function decorator.

    If the lock is lost, `lost` is set and the block raises `LockLost` on exit, unless it has raised
    another error.

    Tasks that share a `Lock` object acquire it one at a time. With `reentrant`, the holder can
    acquire it again through any `Lock` of the same name and client.

    Example::

        async with kv.lock("nightly", ttl=10, timeout=30) as lock:
            await kv.put("report", "done", holding=lock)
    """

    def __init__(
        self,
        client: RecipeClient,
        queue: WaitQueue,
        name: str,
        *,
        ttl: Duration = 10.0,
        timeout: Duration | None = None,
        cancel_on_loss: bool = False,
        owner: Bytes | None = None,
        reentrant: bool = False,
    ) -> None:
        self._entered: list[Hold] = []
        """The unreleased acquisitions, oldest first. Re-entering repeats a record; records differ
        only if a lost lock was acquired again before its release.
        """
        self._client = client
        self._queue = queue
        self._name = name
        self._ttl_ms = as_ttl_ms(ttl)
        self._timeout = timeout
        self._owner = None if owner is None else as_bytes(owner, "owner")
        self._guard = LossGuard(LockLost, name, cancel=cancel_on_loss)
        self._local_lock = asyncio.Lock()
        self._queued = 0
        """The number of tasks that wait for `_local_lock`."""
        self._guarded: Hold | None = None
        """The most recent acquisition, whose loss sets `lost`."""
        self._is_reused = False
        """Whether an acquisition was requested after, or concurrently with, another one."""
        self._reentrant = reentrant
        self._cancel_on_loss = cancel_on_loss

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_exiting() and self.held:
            warnings.warn(
                f"{self._name} was garbage collected while held, so it stays held until the client "
                "is closed; keep the Lock object and release it, or use a 'with' block",
                stacklevel=2,
            )

    def __call__(self, function: F) -> F:
        """Decorate an async function, so that each call holds the lock."""
        _check_decorated(function, is_async=True)

        @functools.wraps(function)
        async def call(*args: Any, **kwargs: Any) -> Any:
            with self._for_call() as lock:
                async with lock:
                    return await function(*args, **kwargs)

        return cast("F", call)

    @contextmanager
    def _for_call(self) -> Iterator["Lock"]:
        if self._queue.prefix in self._queue.excluded_by:
            yield self
            return
        # Sharing one object would admit only one reader or permit holder per process.
        copy = Lock(
            self._client,
            self._queue,
            self._name,
            ttl=self._ttl_ms / 1000,
            timeout=self._timeout,
            cancel_on_loss=self._cancel_on_loss,
            owner=self._owner,
        )
        previous = _call_locks.set(((self, copy), *_call_locks.get()))
        try:
            yield copy
        finally:
            _call_locks.reset(previous)

    def _in_call(self) -> "Lock":
        """Return the copy that the enclosing decorated call holds, or else this lock."""
        return next((copy for lock, copy in _call_locks.get() if lock is self), self)

    def __repr__(self) -> str:
        return f"<Lock {self._name} {'held' if self.held else 'not held'}>"

    @property
    def held(self) -> bool:
        """Whether the lock is held, as far as this process can determine."""
        entered = self._in_call()._entered
        return bool(entered) and entered[-1].contender.is_held

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held even without renewal; 0 if it is not held."""
        entered = self._in_call()._entered
        return entered[-1].contender.remaining if entered else 0.0

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder.

        Raises:
            InvalidRequest: The lock has not been acquired.
        """
        return self._in_call()._taken().token

    @property
    def fence(self) -> Fence:
        """The caller's acquisition, as a `holding` argument for another thread or process.

        Raises:
            InvalidRequest: The lock has not been acquired.
            LockLost: The caller no longer holds the lock.
        """
        if (copy := self._in_call()) is not self:
            return copy.fence
        if self._guarded is None:
            self._taken()
        thread, inherited = calling_thread(), [one() for one in _task_holds.get()]
        holds = self._entered[:]
        if holds and self._is_reused:
            # A late write must not borrow the hold of the next thread or task.
            holds = [hold for hold in holds if hold.owner is thread or hold in inherited]
            if not holds:
                raise LockLost(
                    f"{self._name} is held by another thread or task, so nothing was written; to "
                    "write for that holder, let it pass lock.fence instead of the lock"
                )
        if not holds or not holds[-1].contender.is_held:
            reason = holds[-1].contender.loss() if holds else None
            raise LockLost(
                f"{self._name} is no longer held: {reason or 'it was released'}; nothing was "
                "written"
            )
        contender = holds[-1].contender
        return contender.fence(contender.key, contender.token)

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lock is lost, and cleared when it is acquired again."""
        return self._in_call()._guard.lost

    async def holder(self, *, timeout: Duration | None = None) -> Participant | None:
        """Return the client that currently holds this lock, which may be this client.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The holder's `owner` value and token, or None if the lock is free. Of several holders of
            a shared lock, the earliest is returned.

        Example::

            async with kv.lock("nightly", owner="host-1"):
                assert (await kv.lock("nightly").holder()).value == b"host-1"
        """
        return await self._queue.head(timeout)

    async def locked(self, *, timeout: Duration | None = None) -> bool:
        """Check whether any client, including this one, holds the lock.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            Whether a new acquisition would wait. For a permit, that means that all are taken.

        Example::

            async with kv.lock("nightly"):
                assert await kv.lock("nightly").locked()
        """
        return await self._queue.is_full(timeout)

    # --- Acquiring ---

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> int:
        """Wait for the lock and acquire it. If the call fails or is cancelled, the client neither
        holds the lock nor stays in its wait queue.

        Args:
            blocking: If false, do not wait for other holders.
            timeout: The seconds to wait, instead of the lock's own `timeout`; -1 waits forever.

        Returns:
            The positive fencing token, or False if `blocking` or `timeout` ended the wait.

        Raises:
            Locked: Other clients held the lock for longer than the lock's own `timeout`.
            LockLost: The caller lost the lock earlier and has not released it yet.
            Unavailable: The cluster is unreachable.

        Example::

            lock = kv.lock("nightly")
            if await lock.acquire(timeout=1):
                try:
                    await kv.put("report", "done", holding=lock)
                finally:
                    await lock.release()
        """
        if blocking not in (True, False):
            raise TypeError(f"blocking must be True or False, not {blocking!r}; use timeout=")
        if not blocking and timeout not in (None, -1):
            raise InvalidRequest("give either blocking=False or a timeout, not both")
        if self._try_reenter():
            return self._taken().token
        if not blocking:
            return await self._take(None) and self._taken().token
        try:
            await self._wait(
                self._timeout if timeout is None else None if timeout == -1 else timeout
            )
        except Locked:
            if timeout in (None, -1):
                raise
            return False
        return self._taken().token

    async def _wait(self, timeout: Duration | None) -> None:
        owner = current_owner()
        waiting = self._queue.prefix, owner
        if waiting in self._client.waiting:
            raise InvalidRequest(
                f"this thread is already waiting for {self._name}; it cannot acquire it twice "
                "concurrently"
            )
        holds = (self._client.holds.get((prefix, owner)) for prefix in self._queue.excluded_by)
        if timeout != 0 and any(hold is not None and hold.contender.is_held for hold in holds):
            warn_application(
                f"this thread or task waits for {self._name}, which it already holds; release it "
                "first, or use kv.lock(..., reentrant=True)"
            )
        self._client.waiting.add(waiting)
        try:
            async with wait_timeout(timeout, Locked, f"{self._name} was held by others") as begin:
                await self._take(begin)
        finally:
            self._client.waiting.discard(waiting)

    async def try_acquire(self) -> bool:
        """Acquire the lock only if no other client holds it or waits for it.

        Returns:
            Whether the lock was acquired.

        Raises:
            LockLost: The caller lost the lock earlier and has not released it yet.

        Example::

            async with kv.lock("nightly"):
                assert not await kv.lock("nightly").try_acquire()
        """
        return self._try_reenter() or await self._take(None)

    def _try_reenter(self) -> bool:
        """Re-enter a reentrant lock that this task or thread holds, and return whether it did.

        Raise `LockLost` if it is lost but not released, because a new acquisition would wait
        forever.
        """
        self._client.caller.connections.check_process()
        hold = self._client.holds.get((self._queue.prefix, current_owner()))
        if hold is None or not (self._reentrant or hold in self._entered):
            return False
        if not hold.contender.is_held:
            raise LockLost(
                f"{self._name} was lost since it was acquired, so it cannot be re-entered; release "
                "it first, then acquire it again"
            )
        if self._reentrant:
            self._enter(hold)
        return self._reentrant

    def _enter(self, hold: Hold) -> None:
        """Record that the caller has acquired or re-entered the lock."""
        hold.depth += 1
        if hold not in self._entered:
            self._is_reused |= self._guarded is not None
            self._guarded, guard, loss = hold, self._guard, hold.contender.loss
            guard.reset(loss)

            # A reference to `self` would keep a forgotten lock from being collected.
            def report(ended: "asyncio.Future[str]") -> None:
                if guard.lost.reason is loss:
                    guard.lose(ended.result())

            hold.contender.ended.add_done_callback(report)
            holds = (one() for one in _task_holds.get())
            others = (ref(one) for one in holds if one and one.depth and one is not hold)
            _task_holds.set((*others, ref(hold)))
        self._entered.append(hold)

    async def _take(self, begin: Begin | None) -> bool:
        """Acquire the lock, and return whether that succeeded.

        If the lock is not free and `begin` is None, return False. If it is not free and `begin` is
        a function, call `begin()` and wait for the lock.
        """
        # `begin` starts the caller's timeout only if there is a wait, so that `timeout=0` can still
        # acquire a free lock. When the timeout expires, this coroutine is cancelled.
        #
        # Tasks that share this `Lock` object first queue on an in-process lock, so only one of them
        # at a time requests the lock from the cluster.
        if self._local_lock.locked() or self._queued:
            self._is_reused = True
            if begin is None:
                return False
            begin()
        self._queued += 1
        try:
            await self._local_lock.acquire()
        finally:
            self._queued -= 1
        contender = None
        try:
            owner = self._owner
            if owner is None:
                owner = self._client.caller.environment.process().encode(errors="replace")
            contender = await self._queue.first(ttl_ms=self._ttl_ms, value=owner, begin=begin)
        finally:
            if contender is None:
                self._local_lock.release()
        if contender is None:
            return False
        hold = Hold(contender, current_owner(), self._local_lock)
        self._client.holds[self._queue.prefix, hold.owner] = hold
        self._enter(hold)
        return True

    # --- Releasing ---

    async def release(self) -> None:
        """Release the lock, and return once the next waiter can acquire it.

        Releasing a lost lock is not an error. If the cluster is unreachable, the lock is freed when
        its `ttl` expires.

        Raises:
            InvalidRequest: The lock has not been acquired.

        Example::

            lock = kv.lock("nightly")
            await lock.acquire()
            await lock.release()
            assert not lock.held
        """
        self._client.caller.connections.check_loop()
        hold = self._own()
        hold.depth -= 1
        self._entered.remove(hold)
        if hold.depth:
            return
        key = self._queue.prefix, hold.owner
        if self._client.holds.get(key) is hold:
            del self._client.holds[key]
        try:
            await hold.contender.leave()
        finally:
            hold.local_lock.release()

    def _taken(self) -> Contender:
        if not self._entered:
            raise InvalidRequest(f"{self._name} is not held; acquire it first")
        return self._entered[-1].contender

    def _own(self) -> Hold:
        """Return this task's or thread's acquisition, or else the latest one, so that another task
        can release the lock. Raise `InvalidRequest` if it is not held.
        """
        self._taken()
        owner = current_owner()
        own = (hold for hold in reversed(self._entered) if hold.owner is owner)
        return next(own, self._entered[-1])

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._guard.enter()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._entered or self._own() is self._guarded:
            failure = self._guard.exit(error)
        else:
            failure = (
                None
                if error
                else LockLost(f"{self._name} was lost: another holder has acquired it")
            )
        await self.release()
        if failure is not None:
            raise failure from error


def _check_decorated(function: Callable[..., Any], *, is_async: bool) -> None:
    name = getattr(function, "__qualname__", repr(function))
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"a lock cannot decorate the generator {name}; use a 'with' block in it")
    if inspect.iscoroutinefunction(function) != is_async:
        kind, client = ("a plain", "Client") if is_async else ("an async", "AsyncClient")
        raise TypeError(f"{name} is {kind} function; decorate it with a lock of kvorum.{client}")


def decorate_blocking(self: BlockingContext[Lock], function: F) -> F:
    """Decorate a plain function, so that each call holds the lock."""
    _check_decorated(function, is_async=False)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        local = self._activate()
        with local._original._for_call() as lock, BlockingLock(lock, local._thread):
            return function(*args, **kwargs)

    return cast("F", call)


class BlockingLock(BlockingContext[Lock]):
    """Blocking version of `Lock`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly. A reentrant
    lock belongs to a thread or greenlet.
    """

    held = attribute(Lock.held)
    remaining = attribute(Lock.remaining)
    token = attribute(Lock.token)
    lost = attribute(Lock.lost, BlockingEvent)
    acquire = acquiring(Lock.acquire, Lock.release)
    try_acquire = acquiring(Lock.try_acquire, Lock.release)
    release = releasing(Lock.release)
    holder = blocking(Lock.holder)
    locked = blocking(Lock.locked)
    fence = attribute(Lock.fence)
    __call__ = decorate_blocking
