"""The values of a client's options. ``kvorum --help`` shows them without loading the library."""

from typing import Literal

DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
"""The addresses of a local cluster started by `kvorum up`."""

Balancing = Literal["sticky", "round_robin", "least_loaded"]
"""How a client chooses among the replicas that can serve a read or a watch."""

Transport = Literal["frames", "grpc"]
"""The wire transport: `"frames"` over TCP, or `"grpc"` for networks that allow only HTTP/2."""
