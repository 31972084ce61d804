"""Caller identification behind the listener, and its socket directory."""

import asyncio
import fcntl
import os
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import grpc
import grpc.aio
import pytest
import uvloop

from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, dial
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.grpc_calls import CallerInterceptor
from kvorum_server.transport.grpc_proxy import GRPC_SOCKET
from kvorum_server.transport.listener import Listener
from kvorum_server.transport.socket_directory import PATH_BYTES_MAX, SocketDirectory
from tests.kit.access import open_guard
from tests.kit.cluster import free_ports

METHOD = "Test/Who"


@pytest.fixture
def parent() -> Iterator[Path]:
    """Yield a directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        yield Path(path)


def test_handler_identifies_caller_over_grpc_and_frames() -> None:
    async def scenario() -> None:
        sockets = SocketDirectory()
        failures: list[BaseException] = []
        listener = Listener(
            {METHOD: lambda _, call: who(_, call)},
            sockets=sockets,
            frame_bytes_max=MESSAGE_BYTES_MAX,
            http=asyncio.Protocol,
            fail=failures.append,
        )

        async def who(_: object, call: ServicerContext) -> None:
            await call.read()
            await call.write(f"{call.caller.address} {call.caller.token}".encode())

        server = grpc.aio.server(
            interceptors=[CallerInterceptor(listener.connection, open_guard().refuse)]
        )
        service, _, method = METHOD.partition("/")
        service = f"kvorum.v1.{service}"
        handler = grpc.stream_stream_rpc_method_handler(who)
        server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(service, {method: handler})]
        )
        server.add_insecure_port(f"unix:{sockets.socket(GRPC_SOCKET)}")
        await server.start()
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        try:
            await listener.start(address)
            async with grpc.aio.insecure_channel(address) as channel:
                metadata = (("authorization", "Bearer abc"),)
                call = channel.stream_stream(f"/kvorum.v1.{METHOD}", None, None)(
                    None, metadata=metadata
                )
                await call.write(b"?")
                by_grpc = await call.read()
            stream = await dial(address, METHOD, token="abc")
            await stream.write(b"?")
            by_frames = await stream.read()
            host, own_port = stream._transport.get_extra_info("sockname")
            await stream.close()
        finally:
            await server.stop(None)
            await listener.close()
            sockets.close()
        assert by_frames == f"{host}:{own_port} abc".encode()
        assert isinstance(by_grpc, bytes)
        assert by_grpc.startswith(b"127.0.0.1:")
        assert by_grpc.endswith(b" abc")
        assert by_grpc not in (by_frames, f"{address} abc".encode())
        assert not listener._grpc._connections, "closed connections are removed"
        assert not failures

    uvloop.run(scenario())


async def test_close_does_not_wait_for_just_closed_connection() -> None:
    """The callbacks of the connection have not run yet, and `close` does not let them run."""

    class Gone:
        def __init__(self) -> None:
            self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def close(self) -> None:
            await asyncio.shield(self.lost)

    sockets = SocketDirectory()
    listener = Listener(
        {},
        sockets=sockets,
        frame_bytes_max=MESSAGE_BYTES_MAX,
        http=asyncio.Protocol,
        fail=lambda error: None,
    )
    await listener.start(f"127.0.0.1:{free_ports(1)[0]}")
    end = Gone()
    listener.keep(end)
    end.lost.set_result(None)
    await listener.close()
    sockets.close()
    assert not listener._ends


def test_socket_directory_is_private(parent: Path) -> None:
    sockets = SocketDirectory(parent)
    assert stat.S_IMODE(sockets.path.stat().st_mode) == 0o700
    sockets.close()
    sockets.close()
    assert list(parent.iterdir()) == []


def test_socket_directory_of_killed_node_is_removed_and_others_stay(
    parent: Path,
) -> None:
    program = (
        "import os, pathlib, sys\n"
        "from kvorum_server.transport.socket_directory import SocketDirectory\n"
        "directory = SocketDirectory(pathlib.Path(sys.argv[1]))\n"
        "os.kill(os.getpid(), 9)"
    )
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", program, str(parent)]
    assert subprocess.run(command, env=environment, check=False).returncode == -9
    (left,) = parent.iterdir()
    living = SocketDirectory(parent)
    another = SocketDirectory(parent)
    assert not left.exists()
    assert set(parent.iterdir()) == {living.path, another.path}
    living.close()
    another.close()


def test_long_temporary_directory_falls_back_to_tmp(tmp_path: Path) -> None:
    parent = tmp_path / ("x" * PATH_BYTES_MAX)
    parent.mkdir()
    sockets = SocketDirectory(parent)
    assert sockets.path.parent == Path("/tmp")
    assert len(sockets.socket("9" * 20)) <= PATH_BYTES_MAX
    sockets.close()


@pytest.mark.parametrize("name", ["a file", "a directory that is locked"])
def test_cleanup_keeps_files_and_locked_directories(name: str, parent: Path) -> None:
    other = parent / "kvorum-sockets-other"
    if name == "a file":
        other.write_text("text")
        SocketDirectory(parent).close()
    else:
        other.mkdir()
        descriptor = os.open(other, os.O_RDONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        SocketDirectory(parent).close()
        os.close(descriptor)
    assert other.exists()
