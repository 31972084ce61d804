"""The gRPC APIs of kvorum and etcd, described so that one load generator can drive both.

Both APIs have the key in field 1 of a put or get request, and the value in field 2 of a put.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import grpc

from bench.load import VALUE_BYTES, key_of

CONNECTIONS = 8
"""The default number of connections that share the calls in flight."""
TIMEOUT_SECONDS = 30
ETCD_TXN_OPERATIONS_MAX = 128


@dataclass(frozen=True, slots=True)
class Api:
    """The method paths of a key-value service.

    If `bidirectional_watch` is true, the watch request is nested in field 1 of a message on a
    request stream that stays open.
    """

    put: str
    get: str
    watch: str
    bidirectional_watch: bool


STORE = Api("/kvorum.v1.Store/Put", "/kvorum.v1.Store/Get", "/kvorum.v1.Store/Watch", False)
ETCD = Api("/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch", True)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One server and how to connect to it. `ca` is the path of a CA file, and enables TLS."""

    api: Api
    address: str
    connections: int = CONNECTIONS
    ca: str = ""
    token: str = ""

    def call(self, method: str, request: bytes) -> bytes:
        """Make one blocking call and return the encoded reply. Raise RpcError if it fails."""
        options = [("grpc.enable_http_proxy", 0)]
        if self.ca:
            credentials = grpc.ssl_channel_credentials(Path(self.ca).read_bytes())
            channel = grpc.secure_channel(self.address, credentials, options)
        else:
            channel = grpc.insecure_channel(self.address, options)
        metadata = (("authorization", f"Bearer {self.token}"),) if self.token else ()
        with channel:
            call = channel.unary_unary(method, None, None)
            reply: bytes = call(request, TIMEOUT_SECONDS, metadata)
        return reply


def field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field.

    >>> field(1, b"key")
    b'\\n\\x03key'
    """
    size, length = len(content), bytearray()
    while size > 0x7F:
        length.append(size & 0x7F | 0x80)
        size >>= 7
    length.append(size)
    return bytes((number << 3 | 2, *length)) + content


def get_request(number: int) -> bytes:
    """Encode a get of the benchmark key with the given `number`."""
    return field(1, key_of(number))


def put_request(number: int) -> bytes:
    """Encode a put to the benchmark key with the given `number`."""
    return get_request(number) + field(2, bytes(VALUE_BYTES))


def put_all(endpoint: Endpoint, puts: Iterator[bytes]) -> None:
    """Apply the encoded put requests `puts` in batches, through etcd's API."""
    while batch := list(islice(puts, ETCD_TXN_OPERATIONS_MAX)):
        # Field 2 of TxnRequest is `success`, and field 2 of RequestOp is `request_put`.
        endpoint.call("/etcdserverpb.KV/Txn", b"".join(field(2, field(2, put)) for put in batch))


def framed(message: bytes) -> bytes:
    """Add gRPC's five-byte prefix to an uncompressed message.

    >>> framed(b"abc")
    b'\\x00\\x00\\x00\\x00\\x03abc'
    """
    return struct.pack(">?I", False, len(message)) + message
