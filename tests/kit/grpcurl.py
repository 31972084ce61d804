"""A substitute for ``grpcurl``: JSON requests and responses through gRPC server reflection."""

from collections.abc import Iterator
from typing import Any

import grpc
from google.protobuf import json_format
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

from tests.kit.cluster import WAIT_TIMEOUT_SECONDS


def call_by_reflection(
    channel: grpc.Channel,
    service: str,
    method: str,
    request: str,
    metadata: tuple[tuple[str, str], ...] = (),
) -> Iterator[Any]:
    """Send the JSON `request` and yield each response as a dictionary."""
    pool = DescriptorPool(ProtoReflectionDescriptorDatabase(channel))
    described = pool.FindServiceByName(service).methods_by_name[method]
    message = json_format.Parse(request, GetMessageClass(described.input_type)())
    make = GetMessageClass(described.output_type).FromString
    call = channel.unary_stream(f"/{service}/{method}", None, make)
    answers = call(message.SerializeToString(), timeout=WAIT_TIMEOUT_SECONDS, metadata=metadata)
    for answer in answers:
        yield json_format.MessageToDict(answer)
