"""Tests for the status of nodes from two clusters, as when old nodes run after a recovery."""

import contextlib
from collections.abc import AsyncIterator

from kvorum._cluster.status import cluster_status, has_leaders, leader_of
from kvorum_proto.cluster_pb2 import GroupStatus, StatusResponse
from kvorum_proto.wire.stream import dial
from kvorum_server.transport.context import ServicerContext
from tests.unit.server.transport.listener_setup import listening

OLD, NEW = b"o" * 16, b"n" * 16


@contextlib.asynccontextmanager
async def node(
    cluster_id: bytes, identity: int, term: int, role: str = "leader"
) -> AsyncIterator[str]:
    """Run a node with `role` in a group of three voters, and yield its address."""
    voters = [{"identity": voter, "role": "voter"} for voter in (1, 2, 3)]
    group = GroupStatus(group=1, role=role, term=term, replicas=voters)
    status = StatusResponse(cluster_id=cluster_id, identity=identity, groups=[group])

    async def answer(context: ServicerContext) -> None:
        await context.read()
        await context.write(status.SerializeToString())

    async with listening({"Cluster/Status": answer}) as address:
        yield address


async def test_nodes_of_other_cluster_are_reported_as_unreachable() -> None:
    async with node(NEW, 1, term=2) as new, node(OLD, 2, term=9) as old:
        for endpoints, cluster_id, ours, other in (
            ([new, old], b"", new, old),
            ([old, new], b"", old, new),
            ([old, new], NEW, new, old),
        ):
            status = await cluster_status(dial, endpoints, 5.0, cluster_id)
            assert [one.endpoint for one in status.nodes] == [ours]
            ((endpoint, reason),) = status.unreachable
            assert endpoint == other
            assert "belongs to another cluster" in reason
            assert leader_of(1, status) == ours, "terms of the other cluster are ignored"


async def test_leader_counts_only_if_a_majority_reports_its_term() -> None:
    async with (
        node(NEW, 1, term=2) as deposed,
        node(NEW, 2, term=3) as leader,
        node(NEW, 3, term=3, role="follower") as follower,
    ):
        for endpoints in ([deposed], [follower], [deposed, follower]):
            assert not has_leaders([1], await cluster_status(dial, endpoints, 5.0))
        assert has_leaders([1], await cluster_status(dial, [leader, follower], 5.0))
