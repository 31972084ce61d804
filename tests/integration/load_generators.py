"""Helpers for tests of the gRPC benchmark, which needs etcd, h2load and Go."""

import pytest

from bench import grpc_go, h2load
from bench.etcd_nodes import EtcdSystem


def need_load_generators() -> None:
    """Skip the calling test unless etcd, h2load and Go's gRPC library are installed."""
    if reason := EtcdSystem.missing() or h2load.missing() or grpc_go.missing():
        pytest.skip(reason)
