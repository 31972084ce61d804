"""The methods of AsyncClient that ask single nodes, or a group, about themselves."""

from kvorum._cluster import status as _status
from kvorum._core.endpoints import parse_address
from kvorum._core.results import COMPACT, DELETE_RANGE
from kvorum._errors import InvalidRequest, PermissionDenied
from kvorum._kv.key_value import KeyValue
from kvorum._operations import FIRST_KEY, as_whole
from kvorum._types import ClusterStatus, NodeStatus, StateComparison
from kvorum_proto.command_pb2 import CommandBatch


class ClusterMethods(KeyValue):
    """Compaction and status methods of `AsyncClient`."""

    async def compact(
        self, revision: int, *, group: int | None = None, timeout: float | None = None
    ) -> int:
        """Makes the history before a revision unreadable; answers the revision of the group.

        Revisions are counted by each group: with several partitions say which one. Raises
        Compacted or FutureRevision when the revision is gone already or not there yet, and
        InvalidRequest for a group that is no partition.
        """
        group = await self._resolve_group(group, "compact", timeout)
        batch = CommandBatch()
        batch.submissions.add().compact.revision = as_whole(revision, "revision")
        return await self._caller.command(
            self._caller.dispatcher.route(group), batch, COMPACT, timeout
        )

    async def current_revision(
        self, *, group: int | None = None, timeout: float | None = None
    ) -> int:
        """Return the revision of a partition, for example to choose one for :meth:`compact`.

        Args:
            group: The partition; required if the cluster has several.
            timeout: The deadline in seconds.

        Returns:
            The revision of the last write.

        Raises:
            InvalidRequest: `group` is missing or is not a partition.
            PermissionDenied: The user may neither read nor write all keys.
        """
        caller, group = self._caller, await self._resolve_group(group, "read", timeout)
        try:
            return (await caller.revisions([group], FIRST_KEY, FIRST_KEY, timeout))[group]
        except PermissionDenied:
            # Compaction needs only write permission. Deleting an empty range changes nothing, reports
            # the revision, and is accepted even if the disks are full.
            batch = CommandBatch()
            empty = batch.submissions.add().delete_range
            empty.key = empty.range_end = FIRST_KEY
            route = caller.dispatcher.route(group)
            return (await caller.command(route, batch, DELETE_RANGE, timeout)).revision

    async def _resolve_group(self, group: int | None, action: str, timeout: float | None) -> int:
        table = await self._caller.table(action, timeout)
        if group is None and len(table.groups) > 1:
            raise InvalidRequest(f"this cluster has several partitions; name the group to {action}")
        return table.groups[0] if group is None else table.known(group)

    async def status(self, endpoint: str, *, timeout: float | None = None) -> NodeStatus:
        """What one node, ``host:port``, knows of itself and the cluster; needs no quorum."""
        self._caller.connections.pump()
        seconds = self._caller.seconds(timeout or None)
        return await _status.node_status(
            self._caller.environment.dial, parse_address(endpoint), seconds
        )

    async def cluster_status(
        self, *, activity: bool = False, timeout: float | None = None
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

    async def compare_states(self, *, timeout: float | None = None) -> tuple[StateComparison, ...]:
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
