"""Operator calls on a node: status, leadership transfer and state comparison."""

import pytest

from kvorum_proto.cluster_pb2 import (
    CompareResponse,
    GroupStatus,
    StatusResponse,
    TransferRequest,
    TransferResponse,
)
from kvorum_server.api.native.cluster_calls import ClusterCalls
from kvorum_server.events import Event, StateCheckRequested, TransferRequested
from kvorum_server.transport.status import Status
from kvorum_server.types import FitnessReport
from tests.unit.client.client_calls_setup import Aborted, Context, checked
from tests.unit.server.multigroup.manager_setup import GROUP, trio

STATUS = StatusResponse(
    name="n1", groups=[GroupStatus(group=1, role="leader"), GroupStatus(group=2, role="follower")]
)


class Node:
    """The handlers of the ``Cluster`` service on the leader of a three-node cluster.

    `events` collects the events that the handlers send to the node.
    """

    def __init__(self) -> None:
        cluster = trio()
        self.events: list[Event] = []
        self.fitness = cluster.machines[0].manager.fitness
        self.calls = ClusterCalls(
            fitness=self.fitness,
            directory=cluster.machines[0].manager.directory,
            status=lambda _: STATUS,
            post=self.events.append,
        )


async def test_status_transfer_and_comparison() -> None:
    node, context = Node(), checked(Context())
    assert StatusResponse.FromString(await node.calls.status(b"", context)) == STATUS
    request = TransferRequest(group=GROUP, target="n2").SerializeToString()
    answer = TransferResponse.FromString(await node.calls.transfer(request, context))
    assert answer.leader == "n1"
    compared = CompareResponse.FromString(await node.calls.compare(b"", context))
    assert list(compared.groups) == [1], "only groups that this node leads"
    assert node.events == [TransferRequested(GROUP, 22), StateCheckRequested()]


async def test_transfer_to_slow_disk_is_rejected() -> None:
    node = Node()
    node.fitness.receive(22, FitnessReport(6000, True, False, (11, 33), 2500), 0)
    request = TransferRequest(group=GROUP, target="n2").SerializeToString()
    with pytest.raises(Aborted) as aborted:
        await node.calls.transfer(request, checked(Context()))
    assert aborted.value.code is Status.FAILED_PRECONDITION
    assert not node.events


@pytest.mark.parametrize(
    ("call", "request_bytes", "code"),
    [
        ("status", b"\xff", Status.INVALID_ARGUMENT),
        ("compare", b"\xff", Status.INVALID_ARGUMENT),
        ("transfer", b"\xff", Status.INVALID_ARGUMENT),
        (
            "transfer",
            TransferRequest(target="n9").SerializeToString(),
            Status.NOT_FOUND,
        ),
    ],
)
async def test_invalid_request_is_rejected(call: str, request_bytes: bytes, code: Status) -> None:
    node = Node()
    with pytest.raises(Aborted) as aborted:
        await getattr(node.calls, call)(request_bytes, checked(Context()))
    assert aborted.value.code is code
    assert not node.events
