"""Combines the lease renewals of a user's streams into few commands."""

import asyncio

from kvorum import KvorumError, PermissionDenied
from kvorum_server.api.backend.user_clients import key_of
from kvorum_server.api.etcd.context import Context, batch_of
from kvorum_server.transport.http2.stepper import Pending

COLLECT_SECONDS_MAX = 0.01
"""How long a command waits for the user's previous command to finish. Renewals that arrive during
this wait join the command.
"""

SPLIT_SECONDS = 0.25
"""How long a combined command may wait behind a large delete before each stream sends its own."""


class Renewal(Pending):
    """One stream's request to renew `leases`. If it completes with neither TTLs nor an error, the
    stream must send its own command.
    """

    def __init__(self, leases: list[int]) -> None:
        super().__init__()
        self.leases = leases
        self.ttls_ms: list[int] = []
        self.error: KvorumError | None = None


class Renewals:
    """Combines renewals into commands of at most `leases_max` leases."""

    def __init__(self, leases_max: int) -> None:
        self._leases_max = leases_max
        self._open: dict[object, list[Renewal]] = {}
        """The renewals of the command that has not been sent yet, by user and origin."""
        self._sizes: dict[object, int] = {}
        """The number of leases in each list of ``_open``."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._in_flight: dict[object, asyncio.Future[None]] = {}

    async def renew(self, context: Context, leases: list[int]) -> list[int]:
        """Renew `leases` and return their TTLs in milliseconds; 0 for a lease that has ended."""
        key = (key_of(context.backend.identity), context.backend.origin)
        renewal = Renewal(leases)
        size = self._sizes.get(key, 0) + len(leases)
        if key not in self._open or size > self._leases_max:
            self._open[key] = []
            size = len(leases)
            # The command serves several streams, so the deadline of this one must not apply.
            shared = Context(
                context.exchange, context.backend, context.keyspace, has_deadline=False
            )
            task = asyncio.create_task(self._send(key, shared, self._open[key]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._open[key].append(renewal)
        self._sizes[key] = size
        await renewal
        if renewal.error is not None:
            raise renewal.error
        return renewal.ttls_ms or await _renew(context, leases)

    async def _send(self, key: object, context: Context, renewals: list[Renewal]) -> None:
        if key in self._in_flight:
            await asyncio.wait([self._in_flight[key]], timeout=COLLECT_SECONDS_MAX)
        done = self._in_flight[key] = asyncio.get_running_loop().create_future()
        if self._open.get(key) is renewals:
            del self._open[key], self._sizes[key]
        ttls_ms: list[int] = []
        error: KvorumError | None = None
        try:
            ttls_ms = await _renew_together(context, renewals)
        except PermissionDenied:
            pass  # the cause may be one stream's lease, so each stream sends its own command
        except KvorumError as failure:
            error = failure
        done.set_result(None)
        if self._in_flight.get(key) is done:
            del self._in_flight[key]
        start = 0
        for renewal in renewals:
            end = start + len(renewal.leases)
            renewal.ttls_ms = ttls_ms[start:end]
            renewal.error = error
            start = end
            renewal.complete()


async def _renew_together(context: Context, renewals: list[Renewal]) -> list[int]:
    """Return the TTLs of all leases. Return an empty list if one stream's lease may be delaying the
    others.
    """
    if len(renewals) == 1:
        return await _renew(context, renewals[0].leases)
    leases = [lease for renewal in renewals for lease in renewal.leases]
    task = asyncio.create_task(_renew(context, leases))
    try:
        while True:
            await asyncio.wait([task], timeout=SPLIT_SECONDS)
            if task.done():
                return task.result()
            # During a large delete, the leader responds only if it can predict the result of every
            # lease in the command (see `kv/sessions/renewal_forecast.py`).
            if context.keyspace.may_be_sweeping:
                return []
    finally:
        task.cancel()


async def _renew(context: Context, leases: list[int]) -> list[int]:
    await context.start_call(size_bytes=0, urgent=True)
    try:
        batch = batch_of(lease_keep_alive={"leases": leases})
        return (await context.command(batch, is_idempotent=True)).lease_keep_alive.ttl_ms[:]
    finally:
        context.end_call()
