"""The standard gRPC health service, ``grpc.health.v1.Health``, for load balancers."""

import asyncio
from collections.abc import Callable, Sequence

from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import BytesValue
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status

SERVICE = "grpc.health.v1.Health"


class HealthService:
    """Reports the same status for the whole node (the empty name) and for each of `services`."""

    def __init__(self, services: Sequence[str]) -> None:
        self._services = ("", *services)
        self._is_serving = self._is_stopping = False
        self._changed = asyncio.Event()
        self.refresh: Callable[[], object] = lambda: None
        """Makes the node call :meth:`set_serving` now."""

    def set_serving(self, is_serving: bool) -> None:
        if is_serving != self._is_serving and not self._is_stopping:
            self._is_serving = is_serving
            self._notify()

    def stop(self) -> None:
        """Set NOT_SERVING permanently. Each watch sends this status and then ends."""
        self._is_serving = False
        self._is_stopping = True
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _response(self, service: str) -> bytes:
        if service not in self._services:
            status = HealthCheckResponse.SERVICE_UNKNOWN
        elif self._is_serving:
            status = HealthCheckResponse.SERVING
        else:
            status = HealthCheckResponse.NOT_SERVING
        return bytes(HealthCheckResponse(status=status).SerializeToString())

    async def check(self, request: bytes, context: ServicerContext) -> bytes:
        service = await _service_in(request, context)
        if service not in self._services:
            await context.abort(
                Status.NOT_FOUND, "the health check names a service that this node does not have"
            )
        self.refresh()
        return self._response(service)

    async def list(self, request: bytes, context: ServicerContext) -> bytes:
        """Return the health status of every service (``Health.List``). The response is encoded by
        hand, because older releases of grpcio-health-checking lack its message type.
        """
        self.refresh()
        # Field 1 is a map. In each of its entries, field 1 is the name, and field 2 (tag 0x12) is
        # the response, which has two bytes.
        return b"".join(
            _first_field(_first_field(name.encode()) + b"\x12\x02" + self._response(name))
            for name in self._services
        )

    async def watch(self, request: bytes, context: ServicerContext) -> None:
        """Serve ``Health.Watch``: send the status now and on each change, until the node stops."""
        service = await _service_in(request, context)
        sent = None
        self.refresh()
        while True:
            # Read both before the write, so that a change during the write is not missed.
            changed = self._changed
            is_last = self._is_stopping
            response = self._response(service)
            if response != sent:
                sent = response
                await context.write(response)
            if is_last:
                await context.abort(Status.UNAVAILABLE, "the node is stopping; use another one")
            await changed.wait()


def _first_field(payload: bytes) -> bytes:
    """Encode `payload` as a protobuf message whose only field has the number 1."""
    return BytesValue(value=payload).SerializeToString()


async def _service_in(request: bytes, context: ServicerContext) -> str:
    try:
        # Truncate the name, because a watch keeps it in memory. No service has such a long name.
        return str(HealthCheckRequest.FromString(request).service)[:200]
    except DecodeError:
        await context.abort(
            Status.INVALID_ARGUMENT, "the request is not a valid HealthCheckRequest message"
        )
