"""Call the ``kvorum.v1.Store`` service through plain gRPC, without the SDK."""

from collections.abc import Iterable
from typing import Any, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    NodeProcess,
)


class Caller:
    """Calls the service at one node."""

    def __init__(self, node: NodeProcess) -> None:
        self.channel = grpc.aio.insecure_channel(node.address)

    async def __aenter__(self) -> Caller:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.channel.close(None)

    async def unary[M: Message](
        self, request: Message, response_type: type[M], timeout: float | None = WAIT_TIMEOUT_SECONDS
    ) -> M:
        """Make a unary call. The method name is derived from the request type."""
        method = type(request).__name__.removesuffix("Request")
        call = self.channel.unary_unary(
            f"/kvorum.v1.Store/{method}", None, response_type.FromString
        )
        found = await call(request.SerializeToString(), timeout=timeout, wait_for_ready=True)
        assert isinstance(found, response_type)
        return found

    def stream[M: Message](
        self, request: Message, response_type: type[M]
    ) -> grpc.aio.UnaryStreamCall[Any, M]:
        """Make a server-streaming call."""
        method = type(request).__name__.removesuffix("Request")
        call = self.channel.unary_stream(
            f"/kvorum.v1.Store/{method}", None, response_type.FromString
        )
        return call(request.SerializeToString())


def code_of(error: grpc.aio.AioRpcError) -> str:
    """Return the kvorum error code from the trailing metadata."""
    metadata = cast(Iterable[tuple[str, str]], error.trailing_metadata())
    return dict(metadata)["kvorum-error"]
