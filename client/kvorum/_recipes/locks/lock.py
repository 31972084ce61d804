"""Fair distributed locks, backed by leases.

`wait_queue` decides which contenders hold a lock. A running client reports an expiry before another
client can acquire the lock (see `_kv.guard`). A process that pauses for longer than `ttl` may keep
acting after the expiry, so every holder also gets a fencing token (see `fencing.py`).

A `Lock` is a name and its options. Each hold has its own state (see `hold`). Threads and tasks can
share a `Lock`, so each call must first find the hold that it refers to. The invariant is that a
caller whose hold was lost never gets the token of its successor, and never releases the successor's
hold. The first rule that applies to a caller decides:

1. It *owns* a hold if it runs in the generator that acquired the hold, or in the same thread or
   task with a context that records the hold. Only an owner can re-enter, and gets True from
   `owned`.
2. It has *inherited* a hold if its context is a copy of the owner's, as in a child task. It can
   use that hold's token and fence, and can release a hold that came from `acquire`.
3. Otherwise it is *unrelated*. The properties describe the oldest hold, which after a loss is the
   lost one. An unrelated caller may be acting for a lost holder. Its releases are therefore
   counted as *unmatched*, and end a valid hold only once they outnumber the lost holds. It gets a
   fence only in the cases that `_borrow` accepts.

There are four special cases:

* A lost hold that is never released *hides* all later holds from unrelated callers. A periodic
  function that runs `lock.held or lock.try_acquire()` would keep a lock that its later runs cannot
  use. Such an acquisition therefore fails or waits until the lost hold is released (see
  `_would_be_hidden`).
* A block returns a copy of the `Lock` that is *pinned* to the block's hold. The copy's properties
  describe that hold for every caller, including one that outlives the block (see `_pinned_hold`).
* A lost hold that does not belong to a block is *disowned* once `owned` has reported the loss. Its
  owner may then acquire the lock again without a release.
* A hold is *ambiguous* if a call in a thread pool acquired it, that call has returned, and the
  object has both a lost and a valid hold. The pool's thread may now serve either holder, so rules
  1 and 2 ignore the hold. Only a reentrant lock can still be re-entered from that thread.
"""

import asyncio
import sys
import warnings
from collections.abc import Callable
from copy import copy
from functools import partial
from itertools import chain
from types import TracebackType
from typing import Self

from kvorum._blocking import (
    BlockingEvent,
    Owned,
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
from kvorum._kv.guard import Loss, LossGuard
from kvorum._operations import as_bytes, as_ttl_ms
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import PAUSE_SECONDS, Contender
from kvorum._recipes.locks.decorator import F, decorate_async, decorate_blocking
from kvorum._recipes.locks.hold import Hold, LockState, inherited_hold, own_hold
from kvorum._recipes.locks.wait_queue import WaitQueue
from kvorum._recipes.wait_timeout import Begin, WaitTimer, wait_timeout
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
        self._client = client
        self._queue = queue
        self._name = name
        self._ttl_ms = as_ttl_ms(ttl)
        self._timeout = timeout
        self._label = None if owner is None else as_bytes(owner, "owner")
        self._reentrant = reentrant
        self._cancel_on_loss = cancel_on_loss
        self._state = LockState(queue.prefix, self._new_guard())
        self._pinned: Hold | None = None
        """Set only in a pinned copy."""
        self._source: Lock | None = None
        """The original of such a copy, kept alive so that its `__del__` does not warn."""
        self._target_lost: Loss | None = None
        """The `lost` event of such a copy, which acquisitions of the original do not clear."""

    # `is_exiting` is a default argument, because module globals may be cleared at exit.
    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_exiting() or not hasattr(self, "_state"):  # the constructor may have failed
            return
        if self._source is None and self._state.is_holding():
            warnings.warn(
                f"{self._name} was garbage collected while held, so it stays held until the client "
                "is closed; keep the Lock object and release it, or use a 'with' block",
                stacklevel=2,
            )

    def __call__(self, function: F) -> F:
        """Decorate an async function, so that each call holds the lock."""
        return decorate_async(self, function)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Lock):
            return NotImplemented
        # Two copies differ, so that a collection of them can track concurrent holders.
        return self is other or self._source is other or other._source is self

    def __hash__(self) -> int:
        return hash(self._state)

    def __repr__(self) -> str:
        return f"<Lock {self._name} {'held' if self.remaining > 0 else 'not held'}>"

    @property
    def held(self) -> bool:
        """Whether this object holds the lock for any thread or task, as far as this process can
        determine. A caller that has lost the lock gets False even if another has acquired it.
        """
        hold = self._presumed()
        if hold is None:
            self._state.record_seen_free()
            return False
        if hold.contender.is_held:
            return True
        hold.record_seen_loss()
        # `_would_be_hidden` does not stop a waiter that has not checked `held`.
        may_be_forgotten = not hold.is_block and hold.owner.has_ended()
        if may_be_forgotten and self._state.is_holding() and not self._related(Owner.of_caller()):
            warn_application(
                f"{self._name} has several acquisitions, and one was lost but not released, so "
                "'held' is false although this process holds it; use one Lock object for each "
                "acquisition"
            )
        return False

    @property
    def owned(self) -> bool:
        """Whether the calling thread or task has acquired this object, and still holds it.

        A caller that has lost the lock must normally release it before acquiring it again. Outside
        a `with` block, reading `owned` after the loss makes that release unnecessary. Do not rely
        on this if one thread or task releases the lock for another, because such a release can be
        attributed to the wrong acquisition.
        """
        caller = Owner.of_caller()
        hold = own_hold(self._related(caller), caller)
        if hold is None:
            self._warn_if_hidden(caller)
            return False
        if hold.contender.is_held:
            return True
        if not (hold.is_block or hold.is_disowned):
            hold.guard = self._new_guard()  # frees the shared guard for later holds
            hold.guard.reset(hold.contender.loss)  # `lost` keeps reporting this hold's loss
            self._client.holds.disown(hold)
        return False

    def _warn_if_hidden(self, caller: Owner) -> None:
        for hold in self._client.holds.related(self._queue.prefix, caller):
            if hold.lock is self._state and hold.contender.is_held and hold.is_ambiguous(caller):
                warn_application(
                    f"{self._name} was lost and acquired again in an executor, so 'owned' cannot "
                    "identify its holder and it stays held until both holders release it; use one "
                    "Lock object for each acquisition"
                )

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held even without renewal; 0 if it is not held.

        `AsyncClient.break_lock` can end the hold earlier.
        """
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
        if not self._state.acquisitions:
            raise self._not_held()
        caller = Owner.of_caller()
        pinned = self._pinned_hold()
        hold = pinned or inherited_hold(self._related(caller), caller)
        if hold is None:
            hold = self._borrow(caller)
        if hold is None or hold.is_released or not hold.contender.is_held:
            reason = hold.contender.loss() if hold else None
            raise LockLost(
                f"{self._name} is no longer held: {reason or 'it was released'}; nothing was "
                "written"
            )
        # For a copy, `hold` may be a re-entry, which does not know that the block was resumed.
        block = self._pinned if pinned and self._pinned else hold
        if block.may_postdate(caller):
            raise LockLost(
                f"{self._name} was released and acquired again by another thread or task, so "
                "nothing was written; to write for that holder, let it pass lock.fence"
            )
        contender = hold.contender
        return contender.fence(contender.key, contender.token)

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lock is lost, and cleared by the next acquisition.

        The target of a `with` statement has its own event, which later blocks do not clear.
        """
        if self._target_lost is not None and self._pinned_hold():
            return self._target_lost
        hold = self._presumed()
        return hold.guard.lost if hold else self._state.guard.lost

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
        """Acquire the lock only if that is possible without waiting for other clients.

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
        self, *, blocking: bool = True, timeout: Duration | None = None, is_block: bool = False
    ) -> Hold | None:
        """Return a new hold, or None if the caller would have to wait and `blocking` is false."""
        self._client.caller.connections.check_process()
        caller = Owner.of_caller()
        contender = None
        try:
            contender = self._reenter(caller, is_block=is_block)
            if contender is None:
                if blocking:
                    contender = await self._wait(caller, timeout, is_block=is_block)
                else:
                    contender = await self._try()
        finally:
            if contender is None:
                if block := self._released_block(caller):
                    block.failed_at = self._state.acquisitions
                caller.retire()
        if contender is None:
            return None
        if (pinned := self._pinned) and pinned.contender is not contender:
            resumes_block = not is_block and pinned is self._released_block(caller)
            if not resumes_block:
                self._pinned = None  # the application now uses this copy as an ordinary lock
        if self._target_lost is not None:  # the application may have stored this event
            contender.report_to(self._target_lost)
        if not is_block:
            self._forget_disowned(caller)
        hold = Hold(self._state, contender, caller, self._guard_for(contender, caller), is_block)
        contender.depth += 1
        if self._state.released_blocks:
            self._bypass_released_blocks(hold)
        self._client.holds.add(hold)
        return hold

    def _forget_disowned(self, caller: Owner) -> None:
        """Drop the disowned holds of `caller`, which will release only its new hold."""
        # An unmatched release may belong to a disowned hold, which must then stay to absorb it.
        if not self._state.unmatched_releases:
            for hold in self._related(caller):
                if hold.is_disowned and own_hold([hold], caller):
                    self._client.holds.remove(hold)

    def _reenter(self, caller: Owner, *, is_block: bool) -> Contender | None:
        """Return the contender of the caller's hold if that can be re-entered."""
        outer = self._own_under(self._queue.prefix, caller)
        if outer is None:
            return None
        # Without `reentrant`, the caller joins the wait queue, unless its hold of this object is
        # lost and not disowned. That case raises `LockLost` below.
        may_have_unreported_loss = outer.lock is self._state and not outer.is_disowned
        if not (self._reentrant or may_have_unreported_loss):
            return None
        if outer.is_disowned and not outer.encloses(caller, is_block=is_block):
            outer.owner.functions = []  # a later call of the same function is not inside the hold
            return None
        if not outer.contender.is_held:
            if outer.lock.unmatched_releases:  # another thread may have released it already
                return None
            raise LockLost(
                f"{self._name} was lost since it was acquired, so it cannot be re-entered; release "
                "it first, then acquire it again"
            )
        return outer.contender if self._reentrant else None

    def _would_be_hidden(self, *, blocking: bool) -> bool:
        """Return whether the caller seems to replace a hold without releasing it.

        The new hold cannot take the old one's place, because code that started under the old hold
        may still be running, and would get the new token.
        """
        if self._state.unmatched_releases:  # the old hold may have been released
            return False
        for hold in self._state.releasable():
            # A waiter that has not seen the loss is a separate holder, and must proceed.
            is_replaced = hold.is_loss_seen() or (not blocking and hold.owner.has_ended())
            if hold.is_disowned or not is_replaced:
                continue
            if not hold.contender.is_held:
                return True
            # An exclusive lock is either still taken, or was broken since its last renewal.
            if self._queue.prefix in self._queue.excluded_by:
                return True
        return False

    def _warn_of_unreleased_loss(self) -> None:
        if not self._state.is_holding():
            warn_application(
                f"{self._name} was lost but not released, so this object cannot acquire it again "
                "yet; use one Lock object for each acquisition"
            )

    async def _try(self) -> Contender | None:
        if self._would_be_hidden(blocking=False):
            self._warn_of_unreleased_loss()
            return None
        return await self._join(begin=None)

    async def _wait(
        self, caller: Owner, timeout: Duration | None, *, is_block: bool
    ) -> Contender | None:
        waiting = self._queue.prefix, current_owner()
        if waiting in self._client.waiting:
            raise InvalidRequest(
                f"this thread is already waiting for {self._name}; it cannot acquire it twice "
                "concurrently"
            )
        if timeout != 0:
            self._warn_of_deadlock(caller)
        state = self._state
        admission = self._queue.admission(self._ttl_ms)
        relies_on_held = not is_block and state.is_seen_free()
        self._client.waiting.add(waiting)
        try:
            async with wait_timeout(timeout, Locked, f"{self._name} was held by others") as timer:
                join = partial(self._join, timer=timer)
                while True:
                    if not is_block and self._would_be_hidden(blocking=True):
                        timer.begin()
                        await self._wait_for_release()
                        relies_on_held = True
                    contender = await admission.run(join, timer.begin, state.is_holding)
                    if not (contender and relies_on_held and self._would_be_hidden(blocking=False)):
                        return contender
                    # Another caller of this object has acquired and lost the lock during the wait.
                    contender.abandon()
                    self._lose_earlier_holds(contender)
                    for hold in state.releasable():
                        if not hold.contender.is_held:
                            hold.record_seen_loss()
                    if timer.has_expired():  # the lock was acquired at the timeout
                        raise TimeoutError
        finally:
            self._client.waiting.discard(waiting)

    async def _wait_for_release(self) -> None:
        self._warn_of_unreleased_loss()
        # This polls, because `owned` can also end the wait, from any thread.
        async with self._state.polling.current():
            while self._would_be_hidden(blocking=True):
                self._client.caller.connections.pump()  # raises `ClientClosed` after `close`
                await asyncio.sleep(PAUSE_SECONDS)

    def _warn_of_deadlock(self, caller: Owner) -> None:
        for prefix in self._queue.excluded_by:
            hold = self._own_under(prefix, caller)
            if hold is not None and hold.contender.is_held:
                warn_application(
                    f"this thread or task waits for {self._name}, which it already holds; release "
                    "it first or, for nested calls only, use kv.lock(..., reentrant=True)"
                )
                return
        if not caller.blocks_loop:
            return
        for hold in chain.from_iterable(map(self._client.holds.under, self._queue.excluded_by)):
            if hold.contender.is_held and hold.owner.shares_thread_or_task(caller):
                warn_application(
                    f"this call blocks its event loop while it waits for {self._name}, which the "
                    "same thread holds for another task; use kvorum.AsyncClient in async code"
                )
                return

    async def _join(self, begin: Begin | None, timer: WaitTimer | None = None) -> Contender | None:
        label = self._label
        if label is None:
            label = self._client.caller.environment.process().encode(errors="replace")
        return await self._queue.first(ttl_ms=self._ttl_ms, value=label, begin=begin, timer=timer)

    def _guard_for(self, contender: Contender, caller: Owner) -> LossGuard:
        """Return the outer hold's guard for a re-entry, or set up a guard for a new acquisition."""
        for outer in self._related(caller):
            if outer.contender is contender:
                return outer.guard
        state = self._state
        state.acquisitions += 1
        self._lose_earlier_holds(contender)
        guard = self._new_guard() if state.is_guard_in_use() else state.guard
        contender.on_loss(guard.reset(contender.loss))
        return guard

    def _lose_earlier_holds(self, holder: Contender) -> None:
        if self._queue.prefix in self._queue.excluded_by:
            # The lock is exclusive, so earlier holds are lost, even if no renewal has shown that.
            for earlier in self._state.claimed():
                if earlier.contender.token < holder.token:
                    earlier.contender.lose()

    def _new_guard(self) -> LossGuard:
        resume = self._client.leases.resume
        return LossGuard(LockLost, self._name, resume, cancel=self._cancel_on_loss)

    # --- Releasing ---

    async def release(self) -> None:
        """Release the lock, and return once the next waiter can acquire it.

        Releasing a lost lock is not an error. If the cluster is unreachable, the client keeps
        trying in the background; after `close`, the lock is freed when its `ttl` expires. Another
        thread or task may release a lock that `acquire` has acquired.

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
        related = self._related(caller)
        if any(hold.is_block and hold.owner.is_starting(caller) for hold in related):
            await asyncio.sleep(0)  # `has_delegated_to` needs the block to await this task
            related = self._related(caller)
        # Generators in one thread or task interleave, so each prefers its own holds.
        related = [hold for hold in related if hold.owner.shares_generator(caller)] or related
        acquired = [hold for hold in related if hold.is_from_acquire and not hold.is_disowned]
        acquired.sort(key=lambda hold: hold.sequence)  # a release undoes the latest `acquire`
        # An owner ends its `acquire` before its block or its disowned hold. A child task must not
        # end its parent's block, unless the parent has made this call and awaits it.
        hold = own_hold(acquired, caller) or own_hold(related, caller)
        if hold is None:
            delegated = [hold for hold in related if hold.owner.has_delegated_to(caller)]
            hold = inherited_hold(acquired or delegated, caller)
        if hold is None and self._pinned_hold():
            hold = next(iter(self._visible(self._state.releasable())), None)
        if hold is not None:
            await self._release(hold)
        elif releasable := self._visible(self._state.releasable()):
            # The caller is unrelated, so `LockState.match_releases` decides which hold ends.
            self._warn_if_ambiguous(releasable[self._state.unmatched_releases :])
            self._state.unmatched_releases += 1
            await self._release()
        elif not (claimed := self._visible(self._state.claimed())):
            raise self._not_held()
        elif any(hold.contender.is_held for hold in claimed):
            raise InvalidRequest(
                f"{self._name} is held by a 'with' block of another thread or task, which will "
                "release it; call release() only if lock.owned is true"
            )
        # Otherwise only lost holds remain, and releasing a lost lock is not an error.

    def _warn_if_ambiguous(self, holds: list[Hold]) -> None:
        contenders = {hold.contender for hold in holds}
        if len(contenders) > 1 and any(contender.is_held for contender in contenders):
            warn_application(
                f"{self._name} has several acquisitions, and none belongs to this thread or task, "
                "so it may stay held until all are released; use one Lock object for each "
                "acquisition"
            )

    async def _release(self, hold: Hold | None = None) -> None:
        """End `hold`, and the holds to which the unmatched releases must then belong."""
        contenders: dict[Contender, None] = {}
        if hold is not None:
            self._end(hold)
            contenders[hold.contender] = None
        for matched in self._state.match_releases():
            self._end(matched)
            contenders[matched.contender] = None
        unused = [contender for contender in contenders if not contender.depth]
        try:
            for contender in unused:
                await contender.leave()
        except BaseException:  # a cancellation must not leave the other leases renewing
            for contender in unused:
                contender.abandon()
            raise

    def _end(self, hold: Hold) -> None:
        hold.is_released = True
        if hold.is_block:
            # A release does not report a loss, but the block may still exit with its cancellation.
            hold.cancelled_by = hold.guard.exit(asyncio.CancelledError()) or hold.cancelled_by
            self._state.released_blocks.add(hold)
        else:
            self._client.holds.remove(hold)
        hold.contender.depth -= 1

    # --- Blocks ---

    async def __aenter__(self) -> Self:
        hold = await self._acquire(timeout=self._timeout, is_block=True)
        assert hold is not None, "a blocking acquisition succeeds or raises"
        hold.guard.enter()
        # The block may pass the result to an unrelated thread or task, such as a FastAPI route.
        pinned = copy(self)
        pinned._pinned = hold
        pinned._source = self._source or self
        pinned._target_lost = hold.target_lost = Loss(self._client.leases.resume)
        hold.contender.report_to(hold.target_lost)
        return pinned

    def _released_block(self, caller: Owner) -> Hold | None:
        """Return the released block that `caller` owns, or whose owner awaits `caller`."""
        blocks = self._related_blocks(caller)
        blocks = [block for block in blocks if block.owner.shares_generator(caller)] or blocks
        released = [block for block in blocks if block.is_released]
        delegated = [block for block in released if block.owner.has_delegated_to(caller)]
        return own_hold(released, caller) or inherited_hold(delegated, caller)

    def _bypass_released_blocks(self, hold: Hold) -> None:
        """Make the target of each block for which `hold` may be meant act like the original."""
        related = self._client.holds.related(self._queue.prefix, hold.owner)
        # Nothing links an executor's call to the block (see `_acquired_for`).
        may_be_submitted = not (related or hold.is_block or hold.owner.running_task())
        for block in self._state.released_blocks:
            if block in related or (may_be_submitted and not block.contender.loss()):
                block.is_bypassed |= block.contender is not hold.contender
                if block.target_lost is not None:
                    hold.contender.report_to(block.target_lost)

    def _resume_block(self, hold: Hold) -> None:
        """Give `hold` to the enclosing block, if the lock was released inside that block."""
        released = [block for block in self._related_blocks(hold.owner) if block.is_released]
        if released and (block := self._released_block(hold.owner)):
            is_delegated = block.owner.has_delegated_to(hold.owner)
            self._client.holds.remove(hold)
            block.resume(hold)
            block.guard.enter(block.owner.running_task() if is_delegated else None)
        elif released:  # a child task may acquire the lock for the block, or for itself
            released[-1].successor = hold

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
        candidates = self._exiting(caller)
        unreleased = [hold for hold in candidates if not hold.is_released]
        has_lost_and_valid = len({hold.contender.is_held for hold in unreleased}) > 1
        # The exit may be that of a lost block, so it must not simply release the valid hold.
        if has_lost_and_valid:
            loss = await self._exit_after_loss(unreleased)
            return None if error else loss
        hold = next(iter(candidates), None)
        earlier_loss = hold.cancelled_by if hold and _is_withdrawn_cancellation(error) else None
        if hold is not None and hold.is_released:  # `release` was called inside the block
            self._client.holds.remove(hold)
            hold = self._acquired_for(hold, error)
        if hold is None:
            return earlier_loss if error else await self._exit_released(caller)
        failure = hold.guard.exit(error) if hold.is_block else None
        hold.is_block = False  # the block has exited, so `_end` may unregister the hold
        await self._release(hold)
        # Only the release reveals that another client has revoked the lease since the last renewal.
        if error is None and failure is None and (reason := hold.contender.loss()):
            return hold.guard.failure(reason)
        return failure or earlier_loss

    async def _exit_released(self, caller: Owner) -> KvorumError | None:
        """Exit a block that has no hold left, and return the exception to raise."""
        # As in `threading.RLock`, only the number of re-entries matters, so an exit can end any.
        hold = own_hold(self._related(caller), caller) if self._reentrant else None
        if hold is None:
            return self._not_held()
        await self._release(hold)
        reason = hold.contender.loss()
        return hold.guard.failure(reason) if reason else None

    def _acquired_for(self, block: Hold, error: BaseException | None) -> Hold | None:
        """Return the hold that another thread or task has acquired for the released `block`."""
        # If the block has tried to acquire the lock itself, earlier holds belong to other callers.
        if block.failed_at == self._state.acquisitions:
            return None
        child = block.successor
        if child is not None and not child.is_released:
            return None if child.owner.is_running() else child
        # Nothing links an executor's call to the block. A normal exit implies that the block holds
        # the lock again, but after an error or a loss, the hold may be another caller's.
        holds = self._state.releasable()
        if error or block.contender.loss() or len(holds) != 1:
            return None
        (hold,) = holds
        is_later = hold.contender.token > block.contender.token
        has_returned = hold.owner.has_left_pool() or hold.owner.is_finished_thread()
        return hold if is_later and has_returned else None

    async def _exit_after_loss(self, candidates: list[Hold]) -> KvorumError:
        """Count an exit that may be a lost block's as an unmatched release, and return the loss."""
        lost = next(hold for hold in candidates if not hold.contender.is_held)
        failure = lost.guard.failure(lost.contender.loss())
        for hold in candidates:
            if hold.is_block:
                hold.guard.exit(None)
                hold.is_block = False
        self._state.unmatched_releases += 1
        await self._release()
        return failure

    # --- The caller's hold ---

    def _related(self, caller: Owner) -> list[Hold]:
        """Return the unreleased holds of this object that `caller` owns or has inherited."""
        holds = self._visible(self._client.holds.related(self._queue.prefix, caller))
        holds = [hold for hold in holds if hold.lock is self._state and not hold.is_released]
        return [hold for hold in holds if not hold.is_ambiguous(caller)]

    def _related_blocks(self, caller: Owner) -> list[Hold]:
        """Like `_related`, but return only blocks, including those that have released the lock."""
        holds = self._visible(self._client.holds.related(self._queue.prefix, caller))
        blocks = [hold for hold in holds if hold.lock is self._state and hold.is_block]
        return [hold for hold in blocks if hold.is_released or not hold.is_ambiguous(caller)]

    def _own_under(self, prefix: bytes, caller: Owner) -> Hold | None:
        """Return the caller's hold in the wait queue `prefix`, through any `Lock` object."""
        holds = self._client.holds.related(prefix, caller)
        holds = [hold for hold in holds if not hold.is_released]
        # A pool's thread may now serve another caller, but a reentrant lock stays with its thread.
        if not self._reentrant:
            holds = [hold for hold in holds if not hold.is_anonymous(caller)]
        return own_hold(holds, caller)

    def _exiting(self, caller: Owner) -> list[Hold]:
        """Return the hold of the block that `caller` exits, or all that may be that hold."""
        if caller.stack is not None:
            for hold in reversed(self._state.holds):
                if hold.is_block and hold.owner.stack is caller.stack:
                    return [hold]
        blocks = self._related_blocks(caller)
        # After `ExitStack.push(lock)`, the exit releases a hold that came from `acquire`.
        acquired = [hold for hold in self._related(caller) if not hold.is_disowned]
        if own := own_hold(blocks, caller) or own_hold(acquired, caller):
            return [own]
        if blocks:
            return blocks[-1:]
        # The caller is unrelated. A block that an `ExitStack` has entered is probably exited by a
        # stack too, and one that was entered directly is exited directly.
        blocks = self._visible([hold for hold in self._state.holds if hold.is_block])
        alike = [hold for hold in blocks if (hold.owner.stack is None) == (caller.stack is None)]
        candidates = alike or blocks or self._visible(self._state.claimed())
        self._warn_if_ambiguous(candidates)
        return candidates

    def _pinned_hold(self) -> Hold | None:
        """Return the hold of a pinned copy, which may be released. None for an ordinary lock."""
        pinned = self._pinned
        if pinned is None or not pinned.is_released:
            return pinned
        for outer in self._state.claimed():
            if outer.contender is pinned.contender:  # the block was a re-entry
                return outer
        is_in_block = pinned in self._state.released_blocks
        return None if is_in_block and pinned.is_bypassed else pinned

    def _visible(self, holds: list[Hold]) -> list[Hold]:
        """Return `holds`, but for a pinned copy only those of its own acquisition."""
        pinned = self._pinned_hold()
        if pinned is None:
            return holds
        return [hold for hold in holds if hold.contender is pinned.contender]

    def _presumed(self) -> Hold | None:
        """Return the hold that the properties describe."""
        if pinned := self._pinned_hold():
            return None if pinned.is_released else pinned
        caller = Owner.of_caller()
        hold = inherited_hold(self._related(caller), caller)
        return hold or next(iter(self._state.claimed()), None)

    def _borrow(self, caller: Owner) -> Hold | None:
        """Return the hold with which an unrelated `caller` may write, or None if there is no hold.

        Raise `LockLost` if the caller may be acting for a different holder.
        """
        holds = self._state.claimed()
        if not holds:
            return None
        if self._state.acquisitions == 1:  # there is no other holder that the caller could mean
            return holds[0]
        # A write that has outlived its block must not borrow the hold of the next thread or task.
        remedy = "let it pass lock.fence, or the value after 'as' in its 'with' statement"
        is_in_thread = holds[0].owner.shares_thread_or_task(caller)
        if len(holds) > 1 or not is_in_thread or holds[0].is_ambiguous(caller):
            raise LockLost(
                f"{self._name} is held by another thread or task, so nothing was written; to write "
                f"for that holder, {remedy}"
            )
        # A pool's thread may match by chance, but programs that were written for kvorum 0.5.0
        # rely on this case. It therefore causes a warning and not an error.
        warn_application(
            f"this thread acquired {self._name} in another context, possibly for another request; "
            f"to write for the right holder, {remedy}"
        )
        return holds[0]

    def _taken(self) -> Contender:
        hold = self._presumed()
        if hold is None:
            raise self._not_held()
        return hold.contender

    def _adopt(self, owner: Owner) -> None:
        """Transfer the hold that `leader_job.run_while_leading` has acquired to `owner`."""
        (hold,) = self._state.holds
        self._client.holds.remove(hold)
        hold.owner = owner
        self._client.holds.add(hold)

    def _record_owner(self) -> None:
        """Record the hold that `Client.run_as_leader` has acquired in this thread's context."""
        for hold in list(self._state.holds):
            hold.owner.record()

    def _not_held(self) -> InvalidRequest:
        return InvalidRequest(f"{self._name} is not held; acquire it first")


def _is_withdrawn_cancellation(error: BaseException | None) -> bool:
    """Return whether `error` is a `CancelledError` although no cancellation is pending."""
    if not isinstance(error, asyncio.CancelledError):
        return False
    task = asyncio.current_task()
    return task is not None and not task.cancelling()


class BlockingLock(Owned[Lock]):
    """Blocking version of `Lock`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly. A reentrant
    lock belongs to a thread or greenlet.
    """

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
