"""Handlers of the operator calls Cluster.Status, TransferLeadership and CompareStates."""

from collections.abc import Callable

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import (
    CompareRequest,
    CompareResponse,
    StatusRequest,
    StatusResponse,
    TransferRequest,
    TransferResponse,
)
from kvorum_server.events import Event, StateCheckRequested, TransferRequested
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.multigroup.fitness import Fitness
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status


class ClusterCalls:
    def __init__(
        self,
        *,
        directory: ClusterView,
        fitness: Fitness,
        status: Callable[[StatusRequest], StatusResponse],
        post: Callable[[Event], None],
    ) -> None:
        self._directory = directory
        self._fitness = fitness
        self._status = status
        self._post = post

    async def status(self, request: bytes, context: ServicerContext) -> bytes:
        try:
            status_request = StatusRequest.FromString(request)
        except DecodeError as error:
            await context.abort(
                Status.INVALID_ARGUMENT,
                f"the request is not a valid StatusRequest message: {error}",
            )
        return self._status(status_request).SerializeToString()

    async def transfer(self, request: bytes, context: ServicerContext) -> bytes:
        """Start a leader transfer, and immediately return the current leader."""
        try:
            message = TransferRequest.FromString(request)
        except DecodeError as error:
            await context.abort(
                Status.INVALID_ARGUMENT,
                f"the request is not a valid TransferRequest message: {error}",
            )
        directory = self._directory
        members = {name: identity for identity, (name, _) in directory.addresses().items()}
        target = members.get(message.target)
        if message.target and target is None:
            await context.abort(Status.NOT_FOUND, f"no member is named {message.target!r}")
        if target is not None and self._fitness.is_too_slow(target):
            await context.abort(
                Status.FAILED_PRECONDITION,
                f"the disk of {message.target} is slow or hangs; choose another node",
            )
        self._post(TransferRequested(message.group, target))
        leader = directory.name_of(directory.leader_of(message.group))
        return TransferResponse(leader=leader).SerializeToString()

    async def compare(self, request: bytes, context: ServicerContext) -> bytes:
        """Start comparing the replicas' states in each group that this node leads, and return those
        groups.
        """
        try:
            CompareRequest.FromString(request)
        except DecodeError as error:
            await context.abort(
                Status.INVALID_ARGUMENT,
                f"the request is not a valid CompareRequest message: {error}",
            )
        self._post(StateCheckRequested())
        groups = self._status(StatusRequest()).groups
        leader_groups = [group.group for group in groups if group.role == "leader"]
        return CompareResponse(groups=leader_groups).SerializeToString()
