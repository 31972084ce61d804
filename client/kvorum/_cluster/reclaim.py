"""Ask the nodes to free the disk space that compacted history still occupies."""

import asyncio
import contextlib
from collections.abc import Mapping

from kvorum._cluster.status import endpoint_of
from kvorum._errors import Unavailable
from kvorum._io.channel import Dial, failure_of, responses
from kvorum._io.tasks import start_task
from kvorum._types.maintenance import ReclaimedSpace
from kvorum._types.status import ClusterStatus, NodeStatus
from kvorum_proto.cluster_pb2 import ReclaimProgress, ReclaimRequest
from kvorum_proto.wire.stream import StreamBroken


async def reclaim_space(
    dial: Dial, status: ClusterStatus, compacted: Mapping[int, int], timeout: float
) -> tuple[ReclaimedSpace, ...]:
    """Make all members in `status` free their space concurrently, and return one result for each.

    `compacted` has the revisions, by group, at which the caller has just compacted. Each node waits
    until it has applied those compactions. A result has an error if its node is unreachable, or
    reports no progress for `timeout` seconds.
    """
    if not status.nodes:
        reasons = "; ".join(reason for _, reason in status.unreachable)
        raise Unavailable(f"cannot reclaim disk space, because no node responded: {reasons}")
    revisions = dict(compacted)  # `status` may not show the latest compactions yet
    for node in status.nodes:
        for replica in node.groups:
            known = revisions.get(replica.group, 0)
            revisions[replica.group] = max(known, replica.compacted_revision)
    request = ReclaimRequest(compacted_revisions=revisions).SerializeToString()
    tasks = [start_task(_reclaim(dial, node, request, timeout)) for node in status.nodes]
    try:
        results = await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
    return tuple(sorted([*results, *_unreachable(status)], key=lambda result: result.name))


def _unreachable(status: ClusterStatus) -> list[ReclaimedSpace]:
    """Return a failed result for each member that did not respond to the status request."""
    responded = {node.identity for node in status.nodes}
    members = {
        member.identity: member
        for node in status.nodes
        for member in node.members
        if member.identity not in responded and not member.expected
    }
    error = "the node is down or unreachable; try again when it is running"
    return [ReclaimedSpace(member.name, member.address, error=error) for member in members.values()]


async def _reclaim(dial: Dial, node: NodeStatus, request: bytes, timeout: float) -> ReclaimedSpace:
    progress = ReclaimProgress(bytes_before=node.disk_bytes, bytes_now=node.disk_bytes)
    stream = responses(dial, endpoint_of(node), "Cluster/Reclaim", request)
    try:
        async with contextlib.aclosing(stream):
            while not progress.done:
                async with asyncio.timeout(timeout):
                    progress = ReclaimProgress.FromString(await anext(stream))
        error = progress.error
    except TimeoutError:
        error = f"the node sent no progress for {timeout:g} s; check its log, then try again"
    except StopAsyncIteration:
        error = "the node ended the request before it had finished; try again"
    except StreamBroken as broken:
        failure = failure_of(broken, "")
        if not isinstance(failure, Unavailable):
            raise failure from None
        error = f"the connection failed ({broken}); try again when the node is running"
    sizes = progress.bytes_before, progress.bytes_now, progress.bytes_held
    return ReclaimedSpace(node.name, node.endpoint, *sizes, error=error)
