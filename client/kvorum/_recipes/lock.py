"""Fair distributed locks, backed by leases.

The first contender in the queue holds the lock (see `wait_queue`). A process that pauses for longer
than `ttl` may keep acting after its lock has expired. The client therefore reports a loss before
another client can acquire the lock (see `guard`), and gives every holder a fencing token (see
`fencing`).

A `Lock` is a name and its options. Each acquisition has its own state (see `hold`).
"""

import asyncio
import sys
import warnings
from collections.abc import Callable
from types import TracebackType
from typing import Self

from kvorum._blocking import (
    BlockingContext,
    BlockingEvent,
    acquiring,
    attribute,
    blocking,
    releasing,
)
from kvorum._errors import InvalidRequest, KvorumError, Locked, LockLost
from kvorum._io.loop_thread import current_owner
from kvorum._io.owner import Owner
from kvorum._io.tracing import traced
from kvorum._io.user_warning import warn_application
from kvorum._kv.fence import Fence
from kvorum._kv.guard import LossGuard
from kvorum._operations import as_bytes, as_ttl_ms
from kvorum._recipes.admission import Admission
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender
from kvorum._recipes.hold import Hold, inherited_hold, own_hold, presumed_hold
from kvorum._recipes.lock_decorator import F, decorate_async, decorate_blocking
from kvorum._recipes.wait_queue import WaitQueue
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes, Duration, Participant


@traced("lock.", "_client.caller", __aenter__="lock.acquire", _exit_block="lock.release")
class Lock:
    """A distributed lock, granted in request order and acquired with `async with`.

    Created by `AsyncClient.lock`; do not construct it directly. `ReadWriteLock` and `Semaphore`
    also return locks.

    Pass the lock as `holding` to protect a write to kvorum. Pass `token` to any other resource,
    which should reject a token lower than one it has seen. A lock is also a function decorator.

    If the lock is lost, `lost` is set and the block raises `LockLost` on exit, unless it has raised
    another error.

    Tasks can share a `Lock` object, and then behave as if each had its own. With `reentrant`, the
    holder can acquire the lock again through any `Lock` of the same name and client.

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
        self._holds: list[Hold] = []
        self._client = client
        self._queue = queue
        self._name = name
        self._ttl_ms = as_ttl_ms(ttl)
        self._timeout = timeout
        self._label = None if owner is None else as_bytes(owner, "owner")
        self._reentrant = reentrant
        self._cancel_on_loss = cancel_on_loss
        self._guard = self._new_guard()
        """The guard of the most recent hold."""
        self._acquisitions = 0
        """The number of acquisitions so far, without re-entries."""
        self._changes_context = False
        """Whether a generator has released the lock in another context than it acquired it in. A
        FastAPI dependency does that, and its route shares neither a thread nor a context with it.
        """
        self._admission: Admission | None = None

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_exiting() and self._is_holding():
            warnings.warn(
                f"{self._name} was garbage collected while held, so it stays held until the client "
                "is closed; keep the Lock object and release it, or use a 'with' block",
                stacklevel=2,
            )

    def __call__(self, function: F) -> F:
        """Decorate an async function, so that each call holds the lock."""
        return decorate_async(self, function)

    def __repr__(self) -> str:
        return f"<Lock {self._name} {'held' if self.held else 'not held'}>"

    @property
    def held(self) -> bool:
        """Whether this object holds the lock for any thread or task, as far as this process can
        determine. A caller that has lost the lock gets False even if another has acquired it.
        """
        return self.remaining > 0

    @property
    def owned(self) -> bool:
        """Whether the calling thread or task has acquired this object, and still holds it."""
        hold = own_hold(self._unreleased(), Owner.of_caller())
        if hold is None:
            return False
        if hold.contender.is_held:
            return True
        # `if lock.owned: lock.release()` never releases a lost hold.
        hold.is_disowned = not hold.is_block
        return False

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held even without renewal; 0 if it is not held."""
        hold = self._presumed()
        return hold.contender.remaining if hold else 0.0

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder.

        Raises:
            InvalidRequest: The lock has not been acquired.
        """
        return self._taken().token

    @property
    def fence(self) -> Fence:
        """The caller's acquisition, as a `holding` argument for another thread or process.

        Raises:
            InvalidRequest: The lock has not been acquired.
            LockLost: The caller no longer holds the lock.
        """
        if not self._acquisitions:
            raise self._not_held()
        caller = Owner.of_caller()
        holds = self._unreleased()
        hold = inherited_hold(holds, caller)
        if hold is None and holds:
            hold = holds[0]
            if not self._may_borrow(holds, caller):
                raise LockLost(
                    f"{self._name} is held by another thread or task, so nothing was written; to "
                    "write for that holder, let it pass lock.fence instead of the lock"
                )
        if hold is None or not hold.contender.is_held:
            reason = hold.contender.loss() if hold else None
            raise LockLost(
                f"{self._name} is no longer held: {reason or 'it was released'}; nothing was "
                "written"
            )
        contender = hold.contender
        return contender.fence(contender.key, contender.token)

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lock is lost, and cleared when it is acquired again."""
        hold = self._presumed()
        return hold.guard.lost if hold else self._guard.lost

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
        if not blocking:
            hold = await self._acquire(blocking=False)
        elif timeout is None:
            hold = await self._acquire(timeout=self._timeout)
        elif timeout == -1:
            hold = await self._acquire()
        else:
            try:
                hold = await self._acquire(timeout=timeout)
            except Locked:
                hold = None
        if hold is None:
            return False
        self._resume_block(hold)
        return hold.contender.token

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
        hold = await self._acquire(blocking=False)
        if hold is None:
            return False
        self._resume_block(hold)
        return True

    async def _acquire(
        self, *, blocking: bool = True, timeout: Duration | None = None
    ) -> Hold | None:
        """Return a new hold of the caller, or None if the lock is taken and not `blocking`."""
        self._client.caller.connections.check_process()
        caller = Owner.of_caller()
        self._forget_disowned(caller)
        contender = None
        try:
            contender = self._reenter(caller)
            if contender is None:
                contender = await (self._wait(caller, timeout) if blocking else self._join(None))
        finally:
            caller.is_retired = contender is None
        if contender is None:
            return None
        caller.record()
        hold = Hold(contender, caller, self._guard_for(contender))
        self._holds.append(hold)
        self._client.holds.setdefault(self._queue.prefix, []).append(hold)
        return hold

    def _forget_disowned(self, caller: Owner) -> None:
        """Forget the lost holds that their owners evidently will not release."""
        for hold in self._client.holds.get(self._queue.prefix, [])[:]:
            if hold.is_disowned and (hold.owner.is_gone or own_hold([hold], caller)):
                self._forget(hold)

    def _reenter(self, caller: Owner) -> Contender | None:
        """Return the contender of the caller's hold if that can be re-entered."""
        outer = own_hold(self._client.holds.get(self._queue.prefix, []), caller)
        if outer is None or not (self._reentrant or outer in self._holds):
            return None
        if not outer.contender.is_held:
            raise LockLost(
                f"{self._name} was lost since it was acquired, so it cannot be re-entered; release "
                "it first, then acquire it again"
            )
        return outer.contender if self._reentrant else None

    async def _wait(self, caller: Owner, timeout: Duration | None) -> Contender | None:
        waiting = self._queue.prefix, current_owner()
        if waiting in self._client.waiting:
            raise InvalidRequest(
                f"this thread is already waiting for {self._name}; it cannot acquire it twice "
                "concurrently"
            )
        if timeout != 0:
            self._warn_of_deadlock(caller)
        if self._admission is None or self._admission.loop is not asyncio.get_running_loop():
            self._client.caller.connections.check_loop()
            self._admission = Admission()
        self._client.waiting.add(waiting)
        try:
            async with wait_timeout(timeout, Locked, f"{self._name} was held by others") as begin:
                return await self._admission.run(self._join, begin, self._is_holding)
        finally:
            self._client.waiting.discard(waiting)

    def _warn_of_deadlock(self, caller: Owner) -> None:
        for prefix in self._queue.excluded_by:
            hold = own_hold(self._client.holds.get(prefix, []), caller)
            if hold is not None and hold.contender.is_held:
                warn_application(
                    f"this thread or task waits for {self._name}, which it already holds; release "
                    "it first or, for nested calls only, use kv.lock(..., reentrant=True)"
                )

    async def _join(self, begin: Begin | None) -> Contender | None:
        label = self._label
        if label is None:
            label = self._client.caller.environment.process().encode(errors="replace")
        return await self._queue.first(ttl_ms=self._ttl_ms, value=label, begin=begin)

    def _guard_for(self, contender: Contender) -> LossGuard:
        holds = self._unreleased()
        for hold in holds:
            if hold.contender is contender:
                return hold.guard
        self._acquisitions += 1
        # Successive holds share a guard, because a program may keep its `lost` event.
        if any(hold.guard is self._guard for hold in holds):
            self._guard = self._new_guard()
        contender.on_loss(self._guard.reset(contender.loss))
        return self._guard

    def _new_guard(self) -> LossGuard:
        resume = self._client.leases.resume
        return LossGuard(LockLost, self._name, resume, cancel=self._cancel_on_loss)

    # --- Releasing ---

    async def release(self) -> None:
        """Release the lock, and return once the next waiter can acquire it.

        Releasing a lost lock is not an error. If the cluster is unreachable, the lock is freed when
        its `ttl` expires. Another thread or task may release a lock that `acquire` has acquired.

        Raises:
            InvalidRequest: The lock has not been acquired, or a `with` block of another thread or
                task holds it.

        Example::

            lock = kv.lock("nightly")
            await lock.acquire()
            await lock.release()
            assert not lock.held
        """
        self._client.caller.connections.check_loop()
        caller = Owner.of_caller()
        holds = self._unreleased()
        if not holds:
            raise self._not_held()
        acquired = [hold for hold in holds if not hold.is_block]
        hold = own_hold(acquired, caller) or own_hold(holds, caller)
        hold = hold or presumed_hold(acquired, caller)
        if hold is not None:
            if hold.is_block:
                hold.guard.exit(None)
            await self._release(hold)
        elif self._is_holding():
            raise InvalidRequest(
                f"{self._name} is held by a 'with' block of another thread or task, which will "
                "release it; call release() only if lock.owned is true"
            )

    async def _release(self, hold: Hold) -> None:
        if hold.owner.generator is not None and not hold.owner.is_in_context:
            self._changes_context = True
        self._forget(hold)
        others = self._client.holds.get(self._queue.prefix, [])
        if not any(other.contender is hold.contender for other in others):
            await hold.contender.leave()

    def _forget(self, hold: Hold) -> None:
        hold.is_released = True
        hold.owner.is_retired = not hold.is_block
        self._holds = [other for other in self._holds if other.is_block or not other.is_released]
        holds = self._client.holds[self._queue.prefix]
        holds.remove(hold)
        if not holds:
            del self._client.holds[self._queue.prefix]

    # --- Blocks ---

    async def __aenter__(self) -> Self:
        hold = await self._acquire(timeout=self._timeout)
        assert hold is not None, "a blocking acquisition succeeds or raises"
        hold.is_block = True
        hold.guard.enter()
        return self

    def _resume_block(self, hold: Hold) -> None:
        """Give `hold` to the caller's block, if the caller has released the lock inside one."""
        released = [other for other in self._holds if other.is_block and other.is_released]
        if previous := own_hold(released, hold.owner):
            self._holds.remove(previous)
            hold.owner = previous.owner
            hold.is_block = True
            hold.guard.enter()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if failure := await self._exit_block(error):
            raise failure from error

    async def _exit_block(self, error: BaseException | None) -> KvorumError | None:
        """Release the hold of the caller's block, and return the exception for its loss."""
        self._client.caller.connections.check_loop()
        caller = Owner.of_caller()
        blocks = [hold for hold in self._holds if hold.is_block]
        # After `ExitStack.push(lock)`, the exit releases a hold that came from `acquire`.
        hold = own_hold(blocks, caller) or own_hold(self._unreleased(), caller)
        hold = hold or presumed_hold(blocks or self._unreleased(), caller)
        if hold is None:
            raise self._not_held()
        if hold.is_released:
            self._holds.remove(hold)
            return None if error else self._not_held()
        failure = hold.guard.exit(error) if hold.is_block else None
        hold.is_block = False
        await self._release(hold)
        # A break since the last renewal shows only in the result of the release.
        if error is None and failure is None and (reason := hold.contender.loss()):
            return hold.guard.failure(reason)
        return failure

    # --- The caller's hold ---

    def _unreleased(self) -> list[Hold]:
        # The blocking client reads properties while its event loop changes the list.
        return [hold for hold in self._holds[:] if not hold.is_released]

    def _is_holding(self) -> bool:
        return any(hold.contender.is_held for hold in self._unreleased())

    def _presumed(self) -> Hold | None:
        return presumed_hold(self._unreleased(), Owner.of_caller())

    def _may_borrow(self, holds: list[Hold], caller: Owner) -> bool:
        """Return whether `caller`, which inherited none of `holds`, may write with the first."""
        if self._acquisitions == 1:
            return True
        if len(holds) > 1:
            return False
        # A write inside any block belongs to the only hold. But a write that has outlived its block
        # must not borrow the next hold, so the caller needs some connection to the owner.
        owner = holds[0].owner
        is_dependency = self._changes_context and owner.generator is not None
        return is_dependency or owner.shares_thread_or_task(caller)

    def _taken(self) -> Contender:
        hold = self._presumed()
        if hold is None:
            raise self._not_held()
        return hold.contender

    def _adopt(self) -> None:
        """Make the caller the owner of a lock that the SDK has acquired for it."""
        for hold in self._holds:
            hold.owner = Owner.of_caller()
            hold.owner.record()

    def _not_held(self) -> InvalidRequest:
        return InvalidRequest(f"{self._name} is not held; acquire it first")


class BlockingLock(BlockingContext[Lock]):
    """Blocking version of `Lock`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly. A reentrant
    lock belongs to a thread or greenlet.
    """

    _has_owner = True

    held = attribute(Lock.held)
    owned = attribute(Lock.owned)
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
