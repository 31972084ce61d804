"""A failed dial must not close its descriptor twice."""

import asyncio
import gc
import os
import socket
import ssl
import struct

import pytest
import uvloop

from kvorum_proto.wire.stream import Stream, _reach
from tests.kit.cluster import free_ports


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_reset_before_tls_handshake_closes_no_other_descriptor(new_loop):
    security = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "node"}

    def reset():
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def dial_and_reuse_descriptor():
        with pytest.raises(ConnectionError) as failure:
            await _reach(*listener.getsockname(), Stream(), security, reset)
        others = [os.open(os.devnull, os.O_RDONLY) for _ in range(32)]
        del failure  # its traceback kept the socket object alive
        return others

    with (
        socket.create_server(("127.0.0.1", *free_ports(1))) as listener,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        others = runner.run(dial_and_reuse_descriptor())
    gc.collect()
    for descriptor in others:
        assert os.read(descriptor, 1) == b""
        os.close(descriptor)
