"""A gRPC client of etcd's v3 API, for kvorum and for etcd itself."""

from typing import Any

import grpc

from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.etcd.api import DEFAULT_PACKAGE, PACKAGES, streaming_of

UNLIMITED = (("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0))
"""Channel options: like etcd's own client, accept responses of any size."""


class EtcdStub:
    """Has one attribute for each method, such as ``Range``. `channel` is blocking or asyncio."""

    def __init__(self, channel: grpc.Channel | grpc.aio.Channel) -> None:
        self._channel = channel

    def __getattr__(self, method: str) -> Any:
        services = etcd.DESCRIPTOR.services_by_name.values()
        (service,) = (one for one in services if method in one.methods_by_name)
        name = f"{PACKAGES.get(service.name, DEFAULT_PACKAGE)}.{service.name}/{method}"
        shape = "_".join("stream" if one else "unary" for one in streaming_of(name))
        response = getattr(etcd, service.methods_by_name[method].output_type.name)
        callable_ = getattr(self._channel, shape)(
            f"/{name}",
            request_serializer=lambda request: request.SerializeToString(),
            response_deserializer=response.FromString,
        )
        setattr(self, method, callable_)
        return callable_
