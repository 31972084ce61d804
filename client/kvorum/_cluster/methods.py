"""The methods of `AsyncClient` for compaction and for node and cluster status."""

from kvorum._cluster import status as _status
from kvorum._cluster.limit_usage import fullest
from kvorum._cluster.reclaim import reclaim_space
from kvorum._core.endpoints import parse_address
from kvorum._core.results import COMPACT, DELETE_RANGE
from kvorum._errors import InvalidRequest, PermissionDenied, Unavailable
from kvorum._kv.key_value import KeyValue
from kvorum._operations import FIRST_KEY, as_whole
from kvorum._types import Duration
from kvorum._types.maintenance import ReclaimedSpace, StateComparison
from kvorum._types.status import ClusterStatus, LimitUsage, NodeStatus
from kvorum_proto.command_pb2 import CommandBatch


class ClusterMethods(KeyValue):
    async def compact(
        self,
        revision: int,
        *,
        group: int | None = None,
        reclaim: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Discard a partition's history before a revision.

        Args:
            revision: The oldest revision to keep.
            group: The partition; required if the cluster has several.
            reclaim: Also call `reclaim_space`, which waits until every node has returned the disk
                space. That can take minutes. By default, nodes free the space gradually.
            timeout: The deadline for the compaction in seconds, and with `reclaim` the longest
                wait for a node's next progress report. Defaults to the client's `timeout`.

        Returns:
            The partition's current revision.

        Raises:
            Compacted: `revision` has already been compacted.
            FutureRevision: `revision` does not exist yet.
            InvalidRequest: `group` is missing or is not a partition.
            Unavailable: With `reclaim`, also raised if the history was discarded but a node did
                not return its space. The message names the node; retry with `reclaim_space`.

        Example::

            written = await kv.put("color", "red")
            group = (await kv.partition_of("color")).group
            assert await kv.compact(written.revision, group=group) >= written.revision
        """
        group = await self._resolve_group(group, "compact", timeout)
        batch = CommandBatch()
        batch.submissions.add().compact.revision = as_whole(revision, "revision")
        route = self._caller.dispatcher.route(group)
        current = await self._caller.command(route, batch, COMPACT, timeout)
        if reclaim:
            results = await self._reclaim_space({group: revision}, timeout)
            if failures := [f"{node.name}: {node.error}" for node in results if node.error]:
                raise Unavailable(
                    "the history was compacted, but not every node freed the unused disk space "
                    f"({'; '.join(failures)}); call reclaim_space() to retry"
                )
        return current

    async def reclaim_space(self, *, timeout: Duration | None = None) -> tuple[ReclaimedSpace, ...]:
        """Make every node return the disk space of compacted history now, and wait for that.

        Each node rewrites its database files while it keeps serving, which can take minutes.
        Deleted keys stay in the history until `compact` discards it. A node continues if the call
        is cancelled.

        Args:
            timeout: The longest wait for a node's next progress report, in seconds. It does not
                limit the total time. Defaults to the client's `timeout`.

        Returns:
            One result for each member, ordered by name. `error` is set for a node that is down
            or has too little free space to rewrite its files.

        Raises:
            Unavailable: No node responded.
            PermissionDenied: The user lacks the capability `members`.

        Example::

            for node in await kv.reclaim_space():
                assert not node.error
        """
        return await self._reclaim_space({}, timeout)

    async def _reclaim_space(
        self, compacted: dict[int, int], timeout: Duration | None
    ) -> tuple[ReclaimedSpace, ...]:
        status = await self.cluster_status(timeout=timeout)
        seconds = self._caller.seconds(timeout or None)
        return await reclaim_space(self._caller.environment.dial, status, compacted, seconds)

    async def current_revision(
        self, *, group: int | None = None, timeout: Duration | None = None
    ) -> int:
        """Return the revision of a partition, for example to choose one for `compact`.

        Args:
            group: The partition; required if the cluster has several.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The revision of the last write.

        Raises:
            InvalidRequest: `group` is missing or is not a partition.
            PermissionDenied: The user has no grant that covers the start of the key space. Read or
                write permission for all keys is enough.

        Example::

            written = await kv.put("color", "red")
            group = (await kv.partition_of("color")).group
            assert await kv.current_revision(group=group) >= written.revision
        """
        caller = self._caller
        group = await self._resolve_group(group, "read", timeout)
        try:
            return (await caller.revisions([group], FIRST_KEY, FIRST_KEY, timeout))[group]
        except PermissionDenied:
            # Compaction needs only write permission. Deleting an empty range changes nothing,
            # reports the revision, and is accepted even if the disks are full.
            batch = CommandBatch()
            empty = batch.submissions.add().delete_range
            empty.key = empty.range_end = FIRST_KEY
            route = caller.dispatcher.route(group)
            return (await caller.command(route, batch, DELETE_RANGE, timeout)).revision

    async def _resolve_group(self, group: int | None, action: str, timeout: Duration | None) -> int:
        table = await self._caller.table(action, timeout)
        if group is None and len(table.groups) > 1:
            raise InvalidRequest(
                "this cluster has several partitions, each with its own revisions; choose the "
                f"partition to {action} by calling this method with group=<partition number>"
            )
        return table.groups[0] if group is None else table.known(group)

    async def status(self, endpoint: str, *, timeout: Duration | None = None) -> NodeStatus:
        """Return the status of one node. This does not require a quorum.

        Args:
            endpoint: The node's address, as `host:port`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The node's report on itself, its groups and its peers.

        Raises:
            Unavailable: The node did not respond.

        Example::

            member = (await kv.members())[0]
            assert (await kv.status(member.address)).name == member.name
        """
        self._caller.connections.pump()  # raises if the client is closed
        seconds = self._caller.seconds(timeout or None)
        return await _status.node_status(
            self._caller.environment.dial, parse_address(endpoint), seconds
        )

    async def cluster_status(
        self, *, activity: bool = False, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Return the status of every node of the cluster. This does not require a quorum.

        Args:
            activity: Include each node's request statistics for the last few minutes.
            timeout: The deadline for each node, in seconds.

        Returns:
            The nodes that responded, and a reason for each node that did not.

        Raises:
            Unavailable: All endpoints are `dns://` or `srv://` names and none of them resolves.

        Example::

            status = await kv.cluster_status()
            assert status.nodes and not status.unreachable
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

    async def limits(self, *, timeout: Duration | None = None) -> tuple[LimitUsage, ...]:
        """Return the limits of the cluster and of its nodes. This does not require a quorum.

        Args:
            timeout: The deadline for each node, in seconds.

        Returns:
            Each limit once, for the partition or node where its use is highest.

        Raises:
            Unavailable: No node reported its limits.

        Example::

            for usage in await kv.limits():
                print(usage.name, usage.used, usage.limit)
        """
        status = await self.cluster_status(timeout=timeout)
        if found := fullest(status):
            return found
        reasons = "; ".join(reason for _, reason in status.unreachable)
        raise Unavailable(f"no node reports its limits: {reasons or 'upgrade the nodes'}")

    async def compare_states(
        self, *, timeout: Duration | None = None
    ) -> tuple[StateComparison, ...]:
        """Check now whether the replicas of each group store identical data.

        The replicas read all their rows at a throttled rate, so allow enough time. The cluster
        automatically rebuilds a replica that differs from the majority.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            One result for each group.

        Raises:
            Unavailable: A group produced no result before the deadline.

        Example::

            results = await kv.compare_states(timeout=25)
            assert not any(result.differs for result in results)
        """
        seconds = self._caller.seconds(timeout or None)
        await self._caller.table("compare_states", None)  # connects, to learn the cluster id
        return await _status.compare_states(
            self._caller.environment.dial,
            await self._caller.connections.addresses(),
            self._caller.timeout,
            seconds,
            self._caller.dispatcher.cluster_id,
        )
