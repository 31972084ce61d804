"""The standard gRPC reflection service, with which tools such as grpcurl read the schema.

Versions v1 and v1alpha have the same messages under different names.
"""

from collections.abc import Sequence
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError
from grpc_reflection.v1alpha import reflection_pb2

from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status

SERVICES = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
REQUEST_BYTES_MAX = 4096


class ReflectionService:
    def __init__(self, services: Sequence[str]) -> None:
        _register_v1()
        self._services = [*services, *SERVICES]

    async def serve(self, context: ServicerContext) -> None:
        # This imports grpcio, which most nodes never need.
        from grpc_reflection.v1alpha.reflection import ReflectionServicer

        servicer: Any = ReflectionServicer(self._services)
        while isinstance(message := await context.read(), bytes):
            if len(message) > REQUEST_BYTES_MAX:
                reason = f"a reflection request has at most {REQUEST_BYTES_MAX} bytes"
                await context.abort(Status.INVALID_ARGUMENT, reason)
            try:
                request = reflection_pb2.ServerReflectionRequest.FromString(message)
            except DecodeError:
                await context.abort(
                    Status.INVALID_ARGUMENT,
                    "the request is not a valid ServerReflectionRequest message",
                )
            for response in servicer.ServerReflectionInfo(iter([request]), None):
                await context.write(response.SerializeToString())


def _register_v1() -> None:
    """Register the schema of v1, because the grpcio-reflection package includes only v1alpha."""
    pool = descriptor_pool.Default()
    try:
        pool.FindServiceByName(SERVICES[0])
    except KeyError:
        file = FileDescriptorProto.FromString(reflection_pb2.DESCRIPTOR.serialized_pb)
        file.name = "grpc/reflection/v1/reflection.proto"
        file.package = "grpc.reflection.v1"
        file.ClearField("options")
        for message in file.message_type:
            for field in message.field:
                if field.type_name:
                    field.type_name = field.type_name.replace("v1alpha", "v1")
        for method in file.service[0].method:
            method.input_type = method.input_type.replace("v1alpha", "v1")
            method.output_type = method.output_type.replace("v1alpha", "v1")
        pool.Add(file)
