"""A grpcio stub for ``kvorum.v1.Store``, built from the service descriptor."""

from typing import Any

import grpc.aio
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvorum_proto import store_pb2 as api
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS

STORE = api.DESCRIPTOR.services_by_name["Store"]


def method_of(request: Message) -> Any:
    """Return the descriptor of the method whose request type is that of `request`."""
    return STORE.methods_by_name[type(request).__name__.removesuffix("Request")]


def start_call(channel: grpc.aio.Channel, request: Message, **options: Any) -> Any:
    """Start the call whose request type is that of `request`."""
    method = method_of(request)
    create: Any = channel.unary_stream if method.server_streaming else channel.unary_unary
    parse = GetMessageClass(method.output_type).FromString
    stub = create(f"/{STORE.full_name}/{method.name}", None, parse)
    return stub(request.SerializeToString(), **{"timeout": WAIT_TIMEOUT_SECONDS} | options)


async def start_watch(channel: grpc.aio.Channel, request: api.WatchRequest) -> Any:
    """Start a watch and read the message that confirms it."""
    watch = start_call(channel, request)
    assert (await watch.read()).resume
    return watch


async def read_changes(watch: Any, count: int) -> list[api.Change]:
    """Read messages until they contain at least `count` changes."""
    changes: list[api.Change] = []
    while len(changes) < count:
        changes += (await watch.read()).changes
    return changes


async def final_status(call: Any) -> tuple[str, str | None]:
    """Discard the remaining responses. Return the status name and the ``kvorum-error`` trailer."""
    try:
        while hasattr(call, "read") and await call.read() is not grpc.aio.EOF:
            continue
    except grpc.aio.AioRpcError:
        pass
    return (await call.code()).name, dict(list(await call.trailing_metadata())).get("kvorum-error")
