"""Finds when a version of a key expires, or would have expired, so that an undo can restore it."""

from typing import NamedTuple

from kvorum import AsyncClient, Item
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_server.api.backend.sdk import Timeline, TtlClock

SAME_EXPIRY_SECONDS = 2.0
"""Deadlines that are closer than this count as equal. A restored TTL is a new lease, which ends
later than the original by the latency of its write.
"""
FIRST_STEP = 64
"""The number of revisions in which to search first for the end of a lease."""
EXPIRED = "the TTL or lease of this version has expired"
DETACHED = "this version had a lease that was revoked or that the key has left"


class Expiry(NamedTuple):
    """The TTL or lease of one version of a key."""

    ttl_seconds: float | None
    """The whole TTL, or None if the history has not recorded it."""
    remaining_seconds: float | None = None
    obstacle: str = ""
    """The reason why the expiry cannot be restored, if `remaining_seconds` is None."""
    is_attached: bool = False
    """Whether the key still has the same lease."""
    is_current: bool = False
    """Whether the key now expires at the same time, with that lease or with another one."""


async def expiry_of(client: AsyncClient, version: Item, timeout: float) -> Expiry:
    """Return the expiry of `version`, which must have a lease."""
    current = await client.get(version.key, timeout=timeout)
    timeline = await Timeline.of(client._caller, version.key, b"", timeout, "history")
    (group,) = timeline.groups
    ttl = await _written_ttl(timeline, group, version.mod_revision)
    if current is not None and current.lease == version.lease:
        lease = await client.lease_info(version.lease, of_key=version.key, timeout=timeout)
        if lease is None:
            return Expiry(ttl, obstacle=EXPIRED)
        return Expiry(ttl, lease.remaining, is_attached=True, is_current=True)

    change = await _end_of_lease(timeline, group, version)
    if change.author.expired:
        return Expiry(ttl, obstacle=EXPIRED)
    if change.leases.removed_lease != version.lease:  # only private leases are recorded
        return Expiry(ttl, obstacle=DETACHED)
    clock = await TtlClock.read(timeline.caller, group, version.key, timeout)
    remaining = clock.ttl_until(change.leases.removed_deadline)
    if remaining is None:
        return Expiry(ttl, obstacle=EXPIRED)
    is_current = current is not None and await _expires_in(client, current, remaining, timeout)
    return Expiry(ttl, remaining, is_current=is_current)


async def _end_of_lease(timeline: Timeline, group: int, version: Item) -> HistoryEvent:
    """Return the first change after which the key lacks the lease of `version`, or an empty one."""
    # The history lists the newest changes first, and a heartbeat key has a great many. The wanted
    # change is usually the next one, so search in growing steps.
    last = (await timeline.now())[group]
    after, step = version.mod_revision, FIRST_STEP
    while after < last:
        until = min(after + step, last)
        changes = timeline.changes(
            group, after=after, until=until, keys_only=True, allow_compacted=True
        )
        oldest = None
        async for change in changes:
            if change.item.lease != version.lease:
                oldest = change
        if oldest is not None:
            return oldest
        after, step = until, 4 * step
    return HistoryEvent()


async def _expires_in(client: AsyncClient, current: Item, seconds: float, timeout: float) -> bool:
    if not current.lease:
        return False
    lease = await client.lease_info(current.lease, of_key=current.key, timeout=timeout)
    return lease is not None and abs(lease.remaining - seconds) < SAME_EXPIRY_SECONDS


async def _written_ttl(timeline: Timeline, group: int, revision: int) -> float | None:
    async for change in timeline.changes(
        group, after=revision - 1, until=revision, keys_only=True, allow_compacted=True
    ):
        return change.leases.ttl_ms / 1000 or None
    return None
