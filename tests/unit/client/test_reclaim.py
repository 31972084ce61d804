"""Results of `reclaim_space` for nodes that fail during the request."""

import asyncio

import pytest

from kvorum import ClusterStatus, Unavailable
from kvorum._cluster.reclaim import reclaim_space
from kvorum._cluster.status import _node
from kvorum_proto.cluster_pb2 import GroupStatus, ReclaimProgress, ReclaimRequest, StatusResponse
from kvorum_proto.wire.stream import StreamBroken

GROUPS = [GroupStatus(group=1, compacted_revision=5), GroupStatus(group=2, compacted_revision=7)]
STATUS = ClusterStatus((_node("n1:1", StatusResponse(name="n1", groups=GROUPS)),), ())
PROGRESS = ReclaimProgress(bytes_before=9, bytes_now=8).SerializeToString()


class ScriptedNode:
    """A connection that returns or raises each of `replies`, and then stays silent."""

    def __init__(self, *replies: bytes | Exception | None) -> None:
        self._replies = list(replies)

    async def dial(self, address: str, method: str) -> ScriptedNode:
        return self

    async def write(self, frame: bytes) -> None:
        self.request = ReclaimRequest.FromString(frame)

    async def read(self) -> bytes | None:
        reply = self._replies.pop(0) if self._replies else await asyncio.Future()
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def close(self) -> None:
        """Do nothing, because there is no socket."""


@pytest.mark.parametrize(
    ("ending", "error"),
    [
        ((), "sent no progress for 0.01 s"),
        ((None,), "ended the request before it had finished"),
        ((StreamBroken("reset"),), "the connection failed (reset)"),
    ],
)
async def test_node_that_fails_midway_is_reported(ending: tuple, error: str) -> None:
    node = ScriptedNode(PROGRESS, *ending)
    (result,) = await reclaim_space(node.dial, STATUS, {1: 6}, 0.01)
    assert error in result.error
    assert (result.bytes_before, result.bytes_after) == (9, 8)
    assert dict(node.request.compacted_revisions) == {1: 6, 2: 7}


async def test_cluster_without_responding_nodes_is_unavailable() -> None:
    status = ClusterStatus((), (("n1:1", "connection refused"),))
    with pytest.raises(Unavailable, match="no node responded: connection refused"):
        await reclaim_space(ScriptedNode().dial, status, {}, 1.0)
