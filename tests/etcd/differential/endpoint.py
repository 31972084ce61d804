"""Calls one server, and returns errors as values so that they can be compared."""

from typing import Any, NamedTuple

import grpc

from kvorum_proto import etcd_pb2 as etcd
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.etcd_stub import EtcdStub


class Failed(NamedTuple):
    """The name of the gRPC status of a failed call, and its message."""

    status: str
    message: str


class Difference(AssertionError):
    """kvorum and etcd differ in a way that is not documented."""


def call(stub: EtcdStub, request: Any) -> Any:
    """Send `request` to the method that accepts its type. Return the response or a Failed."""
    name = type(request).__name__.removesuffix("Request").replace("Compaction", "Compact")
    try:
        if isinstance(request, etcd.LeaseKeepAliveRequest):
            (response,) = stub.LeaseKeepAlive(iter([request]), timeout=WAIT_TIMEOUT_SECONDS)
            return response
        return getattr(stub, name)(request, timeout=WAIT_TIMEOUT_SECONDS)
    except grpc.RpcError as error:
        return Failed(error.code().name, error.details())
