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
    """The standard gRPC health service. It reports the same status for the whole node (the empty
    service name) and for each service name in `services`.
    """

    def __init__(self, services: Sequence[str]) -> None:
        self._services = ("", *services)
        self._is_serving = self._is_stopping = False
        self._changed = asyncio.Event()
        self.refresh: Callable[[], object] = lambda: None
        """Makes the node call :meth:`set_serving` now."""

    def set_serving(self, is_serving: bool) -> None:
        """Set the gRPC health status to SERVING or NOT_SERVING, and notify open ``Health.Watch``
        calls. Do nothing after :meth:`stop`.
        """
        if is_serving != self._is_serving and not self._is_stopping:
            self._is_serving = is_serving
            self._notify()

    def stop(self) -> None:
        """Set the health status to NOT_SERVING permanently. Each open ``Watch`` call sends this
        status and then ends.
        """
        self._is_serving, self._is_stopping = False, True
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _response(self, service: str) -> bytes:
        known = HealthCheckResponse
        status = known.SERVING if self._is_serving else known.NOT_SERVING
        response = known(status=status if service in self._services else known.SERVICE_UNKNOWN)
        return bytes(response.SerializeToString())

    async def check(self, request: bytes, context: ServicerContext) -> bytes:
        """Return the health status of the requested service (``Health.Check``). Fail the call with
        NOT_FOUND if the service is unknown.
        """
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
        return b"".join(
            _first_field(_first_field(name.encode()) + b"\x12\x02" + self._response(name))
            for name in self._services
        )

    async def watch(self, request: bytes, context: ServicerContext) -> None:
        """Stream the health status of the requested service, first now and then on each change,
        until the node stops (``Health.Watch``).
        """
        service, sent = await _service_in(request, context), None
        self.refresh()
        while True:
            changed, is_last = self._changed, self._is_stopping
            if sent != (response := self._response(service)):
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
        # Only short names can match, and a watch keeps the name.
        return str(HealthCheckRequest.FromString(request).service)[:200]
    except DecodeError:
        await context.abort(
            Status.INVALID_ARGUMENT, "the request is not a valid HealthCheckRequest message"
        )
