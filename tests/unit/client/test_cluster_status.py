"""Status of nodes that belong to two clusters: after a recovery the old ones may still run."""

import contextlib
from collections.abc import AsyncIterator

from kvorum._cluster.status import cluster_status, leader_of
from kvorum_proto.cluster_pb2 import GroupStatus, StatusResponse
from kvorum_proto.wire.stream import dial
from kvorum_server.transport.context import ServicerContext
from tests.unit.server.transport.listener_setup import listening

OLD, NEW = b"o" * 16, b"n" * 16


@contextlib.asynccontextmanager
async def node(cluster_id: bytes, identity: int, term: int) -> AsyncIterator[str]:
    """A node that leads its only group in a term; where."""
    group = GroupStatus(group=1, role="leader", term=term)
    status = StatusResponse(cluster_id=cluster_id, identity=identity, groups=[group])

    async def answer(_: object, context: ServicerContext) -> None:
        await context.read()
        await context.write(status.SerializeToString())

    async with listening({"Cluster/Status": answer}) as address:
        yield address


async def test_a_client_sees_one_cluster_and_names_the_other() -> None:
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
            assert leader_of(1, status) == ours, "whatever terms the other one has"
