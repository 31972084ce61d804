"""The methods of AsyncClient that ask single nodes, or a group, about themselves."""

from kvorum._cluster import status as _status
from kvorum._core.endpoints import parse_address
from kvorum._core.results import COMPACT
from kvorum._errors import InvalidRequest
from kvorum._kv.key_value import KeyValue
from kvorum._operations import as_whole
from kvorum._types import ClusterStatus, NodeStatus, StateComparison
from kvorum_proto.command_pb2 import CommandBatch


async def compact(
    self: KeyValue, revision: int, *, group: int | None = None, timeout: float | None = None
) -> int:
    """Makes the history before a revision unreadable; answers the revision of the group.

    Revisions are counted by each group: with several partitions say which one. Raises
    Compacted or FutureRevision when the revision is gone already or not there yet, and
    InvalidRequest for a group that is no partition.
    """
    table = await self._caller.table("compact", timeout)
    if group is None:
        if len(table.groups) > 1:
            raise InvalidRequest("this cluster has several partitions; name the group to compact")
        group = table.groups[0]
    batch = CommandBatch()
    batch.submissions.add().compact.revision = as_whole(revision, "revision")
    route = self._caller.dispatcher.route(table.known(group))
    return await self._caller.command(route, batch, COMPACT, timeout)


async def status(self: KeyValue, endpoint: str, *, timeout: float | None = None) -> NodeStatus:
    """What one node, ``host:port``, knows of itself and the cluster; needs no quorum."""
    self._caller.connections.pump()
    seconds = self._caller.seconds(timeout or None)
    return await _status.node_status(
        self._caller.environment.dial, parse_address(endpoint), seconds
    )


async def cluster_status(
    self: KeyValue, *, activity: bool = False, timeout: float | None = None
) -> ClusterStatus:
    """The status of every node of this cluster that can be found and answers, if wanted with
    its activity of the last minutes.

    Raises Unavailable only when all endpoints are names and DNS has no address for them.
    """
    seconds = self._caller.seconds(timeout or None)
    addresses = await self._caller.connections.addresses()
    return await _status.cluster_status(
        self._caller.environment.dial,
        addresses,
        seconds,
        self._caller.dispatcher.cluster_id,
        activity=activity,
    )


async def compare_states(
    self: KeyValue, *, timeout: float | None = None
) -> tuple[StateComparison, ...]:
    """Has the replicas of every group compare their states now, and says what was found.

    A replica that differs from a quorum is given a new state by the cluster itself. Takes as
    long as reading all rows slowly; raises Unavailable when a group comes to no result.
    """
    seconds = self._caller.seconds(timeout or None)
    await self._caller.table("compare_states", None)
    return await _status.compare_states(
        self._caller.environment.dial,
        await self._caller.connections.addresses(),
        self._caller.timeout,
        seconds,
        self._caller.dispatcher.cluster_id,
    )
