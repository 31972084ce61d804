"""Finds when a version of a key expires, or would have expired, so that an undo can restore it."""

from typing import NamedTuple

from kvorum import AsyncClient, Item
from kvorum_server.api.backend.sdk import RemovedTtls, Timeline, TtlClock

SAME_EXPIRY_SECONDS = 2.0
"""Deadlines that are closer than this count as equal. A restored TTL is a new lease, which ends
later than the original by the latency of its write.
"""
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

    removed = RemovedTtls(timeline, {group: version.mod_revision})
    if await removed.has_expired(version, current or Item(version.key, b"", 0, 0, 0)):
        return Expiry(ttl, obstacle=EXPIRED)
    deadline = await removed.deadline_of(version, current)
    if not deadline:
        return Expiry(ttl, obstacle=DETACHED)
    clock = await TtlClock.read(timeline.caller, group, version.key, timeout)
    remaining = clock.ttl_until(deadline)
    if remaining is None:
        return Expiry(ttl, obstacle=EXPIRED)
    is_current = current is not None and await expires_in(client, current, remaining, timeout)
    return Expiry(ttl, remaining, is_current=is_current)


async def expires_in(
    client: AsyncClient, current: Item, seconds: float | None, timeout: float
) -> bool:
    """Return whether `current` expires in about `seconds`. None stands for a permanent key."""
    if seconds is None or not current.lease:
        return seconds is None and not current.lease
    lease = await client.lease_info(current.lease, of_key=current.key, timeout=timeout)
    return lease is not None and abs(lease.remaining - seconds) < SAME_EXPIRY_SECONDS


async def _written_ttl(timeline: Timeline, group: int, revision: int) -> float | None:
    async for change in timeline.changes(
        group, after=revision - 1, until=revision, keys_only=True, allow_compacted=True
    ):
        return change.leases.ttl_ms / 1000 or None
    return None
