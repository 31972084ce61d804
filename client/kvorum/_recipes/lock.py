"""Locks that are held by somebody who is alive, in the order in which they were asked for.

A lock belongs to the first contender of its queue (``wait_queue``). No lock service can stop a
process that stood still for longer than ``ttl`` from believing that it holds the lock. So a loss is
told before anybody else can get the lock (``guard``), and every holder has a fencing token for the
resource to compare (``fencing``).

Several tasks may share a Lock object: they take turns. With ``reentrant`` the one that holds it may
enter again, through whatever object of the same client.
"""

import asyncio
from types import TracebackType
from typing import Self

from kvorum._blocking import (
    BlockingContext,
    BlockingEvent,
    attribute,
    blocking,
    giving,
    taking,
)
from kvorum._errors import InvalidRequest, Locked, LockLost
from kvorum._io.loop_thread import current_owner
from kvorum._kv.guard import LossGuard
from kvorum._operations import as_bytes, as_ttl_ms
from kvorum._recipes.client import Hold, RecipeClient
from kvorum._recipes.contender import Contender
from kvorum._recipes.wait_queue import WaitQueue
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes, Participant


class Lock:
    """A lock of the cluster, made by :meth:`AsyncClient.lock` and taken with ``async with``.

    ``token`` is the fencing token: hand it to whatever the lock protects, and let that refuse a
    smaller one than it has seen. ``lost`` is an event that is set when the lock could not be kept.
    The ``async with`` of a lost lock ends with LockLost, unless its body raises by itself.

    Example::

        async with kv.lock("nightly", ttl=10, timeout=30) as lock:
            await kv.put("report", f"written under token {lock.token}")
    """

    __module__ = "kvorum"

    def __init__(
        self,
        client: RecipeClient,
        queue: WaitQueue,
        name: str,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        cancel_on_loss: bool = False,
        owner: Bytes = "",
        reentrant: bool = False,
    ) -> None:
        self._client = client
        self._queue = queue
        self._name = name
        self._ttl_ms = as_ttl_ms(ttl)
        self._timeout = timeout
        self._owner = as_bytes(owner, "owner")
        self._guard = LossGuard(LockLost, name, cancel=cancel_on_loss)
        self._local_lock = asyncio.Lock()
        self._queued = 0
        """Tasks that wait for their turn."""
        self._entered: list[Hold] = []
        """One for each time that the lock was entered through this object, and not left. Only a
        lock that was lost can have two holders here: the newer one comes later."""
        self._guarded: Hold | None = None
        """Whose loss the guard tells: that of the newest."""
        self._reentrant = reentrant

    def __repr__(self) -> str:
        return f"<Lock {self._name} {'held' if self.held else 'not held'}>"

    @property
    def held(self) -> bool:
        """Whether the lock is held, as far as this process can know."""
        return bool(self._entered) and self._entered[-1].contender.is_held

    @property
    def remaining(self) -> float:
        """For how many seconds the lock is held for certain, even if the cluster is out of reach
        from now on; 0 when it is not held.
        """
        return self._entered[-1].contender.remaining if self._entered else 0.0

    @property
    def token(self) -> int:
        """The fencing token: greater than that of every earlier holder. InvalidRequest if not
        taken.
        """
        return self._taken().token

    @property
    def lost(self) -> asyncio.Event:
        """Set when the lock is lost; clear again when it is taken anew."""
        return self._guard.lost

    async def holder(self, *, timeout: float | None = None) -> Participant | None:
        """Who has the lock now, us included: its ``owner`` and its token. None when nobody has.

        Of several who share it, the one who came first.
        """
        return await self._queue.head(timeout)

    # --- Taking ---

    async def acquire(self) -> int:
        """Waits for its turn and takes the lock; answers the fencing token.

        Raises Locked when others hold it for longer than ``timeout``, with 0 at once, and
        Unavailable when the cluster cannot be reached. Cancelled or failed, it leaves nothing
        behind. LockLost when the caller has taken it before, lost it, and not released it since.
        """
        if not self._enters_again():
            complaint = f"{self._name} was held by others"
            waiting = self._queue.prefix, current_owner()
            if waiting in self._client.waiting:
                raise InvalidRequest(f"the same thread waits for {self._name} already")
            self._client.waiting.add(waiting)
            try:
                async with wait_timeout(self._timeout, Locked, complaint) as begin:
                    await self._take(begin)
            finally:
                self._client.waiting.discard(waiting)
        return self.token

    async def try_acquire(self) -> bool:
        """Takes the lock if nobody holds it or waits for it; whether it did."""
        return self._enters_again() or await self._take(None)

    def _enters_again(self) -> bool:
        """Whether the lock is reentrant and held by whoever calls; counts that in.

        Raises LockLost when it was: the caller would wait for itself.
        """
        hold = self._client.holds.get((self._queue.prefix, current_owner()))
        if hold is None or not (self._reentrant or hold in self._entered):
            return False
        if not hold.contender.is_held:
            raise LockLost(f"{self._name} was lost since it was taken; release it first")
        if self._reentrant:
            self._enter(hold)
        return self._reentrant

    def _enter(self, hold: Hold) -> None:
        """The lock is ours, once more or for the first time."""
        hold.depth += 1
        if hold not in self._entered:
            self._guarded, contender = hold, hold.contender
            self._guard.reset(contender.loss)
            contender.ended.add_done_callback(lambda ended: self._lose(contender, ended.result()))
        self._entered.append(hold)

    def _lose(self, contender: Contender, reason: str) -> None:
        """The cluster has ended a lease; not always that of the newest hold."""
        if self._guarded is not None and self._guarded.contender is contender:
            self._guard.lose(reason)

    async def _take(self, begin: Begin | None) -> bool:
        """First our turn among the tasks that share this object, then that among all clients.

        ``begin`` is called when others are in the way; without it, we do not wait for them.
        """
        if self._local_lock.locked() or self._queued:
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
            contender = await self._queue.first(ttl_ms=self._ttl_ms, value=self._owner, begin=begin)
        finally:
            if contender is None:
                self._local_lock.release()
        if contender is None:
            return False
        hold = Hold(contender, current_owner(), self._local_lock)
        self._client.holds[self._queue.prefix, hold.owner] = hold
        self._enter(hold)
        return True

    # --- Giving back ---

    async def release(self) -> None:
        """Gives the lock back; returns when the next one in the queue may have it.

        A lock that was lost is no error here. When the cluster cannot be reached the lock is free
        once its ``ttl`` is over. InvalidRequest when it was not taken.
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
            raise InvalidRequest(f"{self._name} is not held; take it with 'async with'")
        return self._entered[-1].contender

    def _own(self) -> Hold:
        """The hold that the caller gives back: its own, if somebody has taken the lock since."""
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
            failure = None if error else LockLost(f"{self._name} was lost: others have taken it")
        await self.release()
        if failure is not None:
            raise failure from error


class BlockingLock(BlockingContext[Lock]):
    """A Lock for threads; see there. With ``reentrant`` it belongs to a thread."""

    __module__ = "kvorum"

    held = attribute(Lock.held)
    remaining = attribute(Lock.remaining)
    token = attribute(Lock.token)
    lost = attribute(Lock.lost, BlockingEvent)
    acquire = taking(Lock.acquire, Lock.release)
    try_acquire = taking(Lock.try_acquire, Lock.release)
    release = giving(Lock.release)
    holder = blocking(Lock.holder)
