"""The private parts of the SDK that need the whole library."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from kvorum import AsyncClient, ClusterStatus, Fence, Grant, Lock
from kvorum._archive.errors import ArchiveIOError, InvalidArchive
from kvorum._cluster.members import _change
from kvorum._cluster.problems import COMPACTION_WARNING
from kvorum._cluster.status import cluster_status
from kvorum._core.routing import CATALOG_GROUP
from kvorum._kv.fences.fencing import fencing_of
from kvorum._kv.packs import PackedPuts
from kvorum._kv.ranges import past_cuts
from kvorum._kv.ranges.timeline import Timeline, key_or_prefix
from kvorum._operations import FIRST_KEY, TO_THE_END, common_prefix, prefix_end
from kvorum._recipes.locks.acquisition import is_held_by_parent
from kvorum._recipes.queues.info import JobState
from kvorum._undo.reach import undo_since
from kvorum._undo.sources import revision_hint
from kvorum_proto.command_pb2 import ChangeRole, Submission

__all__ = [
    "CATALOG_GROUP",
    "COMPACTION_WARNING",
    "FIRST_KEY",
    "TO_THE_END",
    "ArchiveIOError",
    "InvalidArchive",
    "JobState",
    "before_prepared_deletes",
    "common_prefix",
    "grant_atomically",
    "has_expired",
    "is_held_by_parent",
    "prefix_end",
    "put_each",
    "readable_point",
    "revision_hint",
    "status_at",
    "undo_since",
]


async def readable_point(client: AsyncClient, prefix: bytes, point: datetime) -> datetime:
    timeline = await Timeline.of(client._caller, *key_or_prefix(None, prefix), None, "history")
    return await timeline.readable_point(point)


async def before_prepared_deletes(client: AsyncClient, prefix: bytes, point: datetime) -> datetime:
    timeline = await Timeline.of(client._caller, *key_or_prefix(None, prefix), None, "history")
    return await past_cuts.before_prepared_deletes(timeline, point)


def has_expired(lock: Lock) -> bool:
    """Return whether the acquired `lock` was lost because it could not be renewed in time."""
    return not lock.held and lock._taken().kept_lease.is_overdue


async def grant_atomically(
    client: AsyncClient, role: str, grants: Iterable[Grant], capabilities: Iterable[str]
) -> None:
    """Like `client.grant`, for several ranges in one change."""
    change = ChangeRole(name=role, capabilities_granted=capabilities)
    for one in grants:
        change.granted.add(key=one.key, range_end=one.range_end, read=one.read, write=one.write)
    await _change(client._caller, Submission(change_role=change), None)


async def status_at(client: AsyncClient, endpoints: Sequence[str], timeout: float) -> ClusterStatus:
    """Return `client.cluster_status`, but start at `endpoints` instead of the client's own."""
    return await cluster_status(client._caller.environment.dial, endpoints, timeout)


async def put_each(
    client: AsyncClient,
    values: Mapping[bytes, bytes],
    ttls: Mapping[bytes, float],
    holding: list[Fence] | None,
) -> dict[bytes, BaseException]:
    """Like one step of `client.put_many`, but accept `ttls`, and return the errors by key."""
    fencing = fencing_of(holding)
    table, timeout = await client._caller.connect("put", None)
    puts = PackedPuts(client._caller, table, timeout, fencing, values, ttls)
    outcomes = zip(values, await puts.step(list(values)), strict=True)
    return {key: outcome for key, outcome in outcomes if isinstance(outcome, BaseException)}
