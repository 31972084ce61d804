"""Read-lock the keys of fences, so that they can protect writes to another partition.

Writes to one partition with the same fences share one transaction, which they can join until its
keys are locked. In a long series of rapid writes, a transaction stays open a little longer, so that
the next writes need none of their own. A short series must not do that, because it delays the
release of the lock.
"""

import asyncio
from collections.abc import Hashable, Mapping
from weakref import WeakKeyDictionary

from kvorum._core.results import PREPARED
from kvorum._errors import DeadlineExceeded, UnknownOutcome
from kvorum._io.caller import Caller
from kvorum._io.tasks import ignore_error, shielded, start_task
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.fences.fencing import lock_seconds
from kvorum_proto import command_pb2 as wire

_OVERRUN_SECONDS_MAX = 0.05
"""How long past its own deadline a write may wait for a shared transaction."""

SERIES_TRANSACTIONS_MIN = 32
KEEP_SECONDS = 0.02
"""How long a transaction stays open after `SERIES_TRANSACTIONS_MIN` others in rapid succession."""

_joinable: dict[Hashable, FenceLocks] = {}
_series: WeakKeyDictionary[Caller, tuple[Mapping[int, bytes], float, int]] = WeakKeyDictionary()
"""The fences and the time of each client's last transaction, and the length of its series."""


class FenceLocks:
    """A transaction that read-locks `fences`, which are encoded by group, for writes to the group
    `primary`. It expires after `lifetime` seconds. `name` is its key in `_joinable`.
    """

    def __init__(
        self,
        caller: Caller,
        primary: int,
        fences: Mapping[int, bytes],
        lifetime: float,
        deadline: float,
        name: Hashable,
    ) -> None:
        self._caller = caller
        self._primary = primary
        self._fences = fences
        self._name = name
        self.deadline = deadline
        """The deadline for locking, which is that of the first write."""
        self.writes = 0
        """The number of writes that still need the locks."""
        self._identity: wire.TransactionId | None = None
        self._is_locked = False
        self._keeping: asyncio.Task[None] | None = None
        time = asyncio.get_running_loop().time
        self._locking = start_task(self._lock(lifetime, time()), name="kvorum fence")
        self._locking.add_done_callback(ignore_error)

    async def acquired(self) -> wire.TransactionId:
        """Wait until all keys are locked, and return the id of the transaction."""
        return await shielded(self._locking)

    async def _lock(self, lifetime: float, created_at: float) -> wire.TransactionId:
        caller = self._caller
        lifetime = max(lifetime, lock_seconds(asyncio.get_running_loop().time() - created_at))
        calls = []
        try:
            identity = await new_identity(caller, self._primary, self.deadline, lifetime=lifetime)
            self._identity = identity
            seconds = self.deadline - asyncio.get_running_loop().time()
            for group, fences in self._fences.items():
                batch = wire.CommandBatch()
                batch.submissions.add(fences=fences).prepare.transaction.CopyFrom(identity)
                route = caller.dispatcher.route(group)
                calls.append(caller.start_command(route, batch, PREPARED, seconds))
            await caller.finish_all(calls)
        except UnknownOutcome as error:
            caller.connections.pump()  # raises ClientClosed if that was the cause
            raise DeadlineExceeded(
                "the partition of the lock did not respond in time; nothing was written"
            ) from error
        else:
            self._is_locked = True
            if self._extend_series() > SERIES_TRANSACTIONS_MIN:
                self.writes += 1
                self._keeping = start_task(asyncio.sleep(KEEP_SECONDS), name="kvorum fence")
                self._keeping.add_done_callback(lambda _: self.stop_keeping())
            return identity
        finally:
            if self._keeping is None:
                self._stop_joins()

    def _extend_series(self) -> int:
        now = asyncio.get_running_loop().time()
        fences, last_at, length = _series.get(self._caller, (None, 0.0, 0))
        if fences != self._fences or now - last_at > 2 * KEEP_SECONDS:
            length = 0
        _series[self._caller] = self._fences, now, length + 1
        return length + 1

    def stop_keeping(self) -> None:
        keeping, self._keeping = self._keeping, None
        if keeping is not None:
            keeping.cancel()
            self._stop_joins()
            self.leave(1)

    def _stop_joins(self) -> None:
        if _joinable.get(self._name) is self:
            del _joinable[self._name]

    def leave(self, writes: int) -> None:
        """Undo `join_locks`. The last write ends the transaction."""
        self.writes -= writes
        if self.writes:
            return
        self._stop_joins()
        self._locking.cancel()
        if self._identity is not None:
            # Either decision releases the keys, but the audit log would report an abort.
            decide = wire.Decide(
                transaction=self._identity,
                commit=self._is_locked,
                participants=sorted(self._fences),
            )
            self._caller.send_decision(self._primary, wire.Submission(decide=decide))


def join_locks(
    caller: Caller,
    primary: int,
    fences: Mapping[int, bytes],
    writes: int,
    lifetime: float,
    deadline: float,
) -> FenceLocks:
    """Add `writes` to a transaction that locks `fences`. The caller must `leave` it."""
    name = (asyncio.get_running_loop(), caller, primary, lifetime, *fences.values())
    locks = _joinable.get(name)
    if locks is None or deadline + _OVERRUN_SECONDS_MAX < locks.deadline:
        locks = _joinable[name] = FenceLocks(caller, primary, fences, lifetime, deadline, name)
    locks.writes += writes
    return locks


def end_kept_locks(caller: Caller) -> None:
    """End the transactions that `caller` keeps open. Once it is closed, they could only expire."""
    for locks in _joinable.copy().values():  # the clients of other threads change the original
        if locks._caller is caller:
            locks.stop_keeping()
