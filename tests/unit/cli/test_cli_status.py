"""Tests for the nodes that ``kvorum status`` lists."""

from contextlib import AbstractAsyncContextManager

import pytest

from kvorum import AsyncClient, PermissionDenied, Unauthenticated
from kvorum_cli.commands.cluster import json_status, query_nodes
from kvorum_cli.settings import Settings
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status
from tests.unit.server.transport.listener_setup import listening


def node(name: str, cluster_id: bytes) -> AbstractAsyncContextManager[str]:
    status = StatusResponse(cluster_id=cluster_id, identity=1, name=name)

    async def respond(context: ServicerContext) -> None:
        await context.read()
        await context.write(status.SerializeToString())

    return listening({"Cluster/Status": respond})


async def test_node_of_another_cluster_is_listed_with_its_name() -> None:
    async with (
        node("n1", b"a") as ours,
        node("old", b"b") as other,
        AsyncClient([ours, other]) as client,
    ):
        views = await query_nodes(client, Settings())
    assert json_status(views)["unreachable"] == [
        {"name": "old", "address": other, "reason": "belongs to another cluster, 62"}
    ]


@pytest.mark.parametrize(
    ("code", "error"),
    [(Status.PERMISSION_DENIED, PermissionDenied), (Status.UNAUTHENTICATED, Unauthenticated)],
)
async def test_node_that_denies_access_fails_the_status_although_another_responds(
    code: Status, error: type[Exception]
) -> None:
    async def deny(context: ServicerContext) -> None:
        await context.read()
        await context.abort(code, "access is denied")

    async with (
        node("n1", b"a") as unguarded,
        listening({"Cluster/Status": deny}) as guarded,
        AsyncClient([unguarded, guarded]) as client,
    ):
        with pytest.raises(error, match="access is denied"):
            await query_nodes(client, Settings())
