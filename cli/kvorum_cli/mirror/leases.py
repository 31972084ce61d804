"""Keeps a copy of each source lease alive in the destination for as long as the original lives."""

import asyncio
from collections.abc import Sequence

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.scope import Scope, copied_lease, quoted
from kvorum_cli.mirror.store import KeyState, Store

RENEWALS_PER_TTL = 3
CONCURRENT_REQUESTS_MAX = 32


class Leases:
    """The copied leases. Each has the TTL of its original and the id that `copied_lease` returns.

    The renewals run in `tasks`. When an original ends, its copy is left to expire instead of being
    revoked, because other keys may be attached to the copy.
    """

    def __init__(
        self, source: Store, destination: Store, scope: Scope, tasks: asyncio.TaskGroup
    ) -> None:
        self._source = source
        self._destination = destination
        self._scope = scope
        self._tasks = tasks
        self._requests = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)
        self.held: set[int] = set()
        """The ids of the source leases whose copies in the destination are being renewed."""

    async def prepare(self, entries: Sequence[KeyState]) -> list[KeyState]:
        """Return the writes that copy `entries`, after copying their leases to the destination.

        An entry whose lease has ended in the source becomes a delete.
        """
        new = {entry.lease for entry in entries if entry.lease} - self.held
        async with asyncio.TaskGroup() as group:
            for lease in new:
                group.create_task(self._copy(lease))
        return [self._converted(entry) if entry.lease else entry for entry in entries]

    async def renew_all(self) -> None:
        """Renew every copy once, so that it has its full TTL left when the mirror exits."""
        async with asyncio.TaskGroup() as group:
            for lease in self.held:
                group.create_task(self._renew(lease))

    async def restore(self, copy: int) -> bool:
        """Recreate the expired lease `copy`. Return False if its original has ended too."""
        # The id of the original may be negative; see `copied_lease`.
        originals = [
            lease
            for lease in (copy, copy - 2**63, -(2**63))
            if lease in self.held and copied_lease(lease) == copy
        ]
        return bool(originals and await self._renew(originals[0]))

    def _converted(self, entry: KeyState) -> KeyState:
        if entry.lease not in self.held:
            return KeyState(entry.key, None, 0, entry.revision)
        return entry._replace(lease=copied_lease(entry.lease))

    async def _copy(self, lease: int) -> None:
        async with self._requests:
            if (state := await self._source.lease(lease)) is None:
                return
            if not await self._destination.grant(copied_lease(lease), state.ttl):
                await self._check_existing(lease)
                await self._renew_copy(lease, state.ttl)
        self.held.add(lease)
        self._tasks.create_task(self._keep(lease, state.ttl))

    async def _check_existing(self, lease: int) -> None:
        """Raise Stop if the destination uses the id of `lease` for an unrelated lease."""
        # The destination's lease is unrelated if it has a key that this mirror does not copy. The
        # exception is a key that the source's lease has too, which another mirror may have copied.
        existing = await self._destination.lease(copied_lease(lease), with_keys=True)
        outside = {key for key in existing.keys if key not in self._scope} if existing else set()
        if outside and (original := await self._source.lease(lease, with_keys=True)):
            outside -= set(original.keys)
            if outside:
                raise Stop(
                    Exit.CONFLICT,
                    f"cannot copy lease {lease}: the destination has an unrelated lease with the "
                    f"same id, which holds the key {quoted(min(outside))}; revoke one of the "
                    "leases, or wait until it ends",
                )

    async def _keep(self, lease: int, ttl: float) -> None:
        while ttl:
            await asyncio.sleep(ttl / RENEWALS_PER_TTL)
            ttl = await self._renew(lease)
        self.held.discard(lease)

    async def _renew(self, lease: int) -> float:
        """Renew the copy of `lease` and return its TTL, or return 0 if the original has ended."""
        async with self._requests:
            if (state := await self._source.lease(lease)) is None:
                return 0
            await self._renew_copy(lease, state.ttl)
        return state.ttl

    async def _renew_copy(self, lease: int, ttl: float) -> None:
        if not await self._destination.renew(copied_lease(lease)):
            await self._destination.grant(copied_lease(lease), ttl)
