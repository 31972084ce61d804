"""Measure the round-trip time of one frame between two processes, by transport.

One process echoes frames, and the other waits for each echo before it sends the next. Rounds
alternate between gRPC and ``kvorum_proto/wire/stream.py``. No other part of kvorum is involved.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import median

import grpc
import grpc.aio
import uvloop

from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, dial
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.listener import Listener
from kvorum_server.transport.socket_directory import SocketDirectory
from tests.kit.cluster import free_ports

FRAME = b"x" * 300
ROUND_TRIPS = 3000
ROUNDS = 5
METHOD = "Bench/Echo"
TRANSPORTS = ("gRPC", "stream")


@dataclass(frozen=True, slots=True)
class Hop:
    """The round-trip times of one transport in microseconds, as medians of the rounds."""

    transport: str
    p50_us: float
    p99_us: float


async def echo(_: object, context: ServicerContext) -> None:
    """Echo every frame."""
    while isinstance(frame := await context.read(), bytes):
        await context.write(frame)


async def serve(grpc_port: int, stream_port: int) -> None:
    """Run the echo server until the process is killed."""
    server = grpc.aio.server()
    service, _, method = METHOD.partition("/")
    handler = grpc.stream_stream_rpc_method_handler(echo)
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(service, {method: handler})]
    )
    server.add_insecure_port(f"127.0.0.1:{grpc_port}")
    await server.start()
    listener = Listener(
        {METHOD: echo},
        sockets=SocketDirectory(),
        http=asyncio.Protocol,
        frame_bytes_max=MESSAGE_BYTES_MAX,
        fail=print,
    )
    await listener.start(f"127.0.0.1:{stream_port}")
    print("ready", flush=True)
    await server.wait_for_termination()


@asynccontextmanager
async def _round_trip(transport: str, port: int) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    address = f"127.0.0.1:{port}"
    if transport == "gRPC":
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream(f"/{METHOD}", None, None)(None)

            async def over_grpc() -> None:
                await call.write(FRAME)
                await call.read()

            yield over_grpc
            call.cancel()
    else:
        stream = await dial(address, METHOD)

        async def over_stream() -> None:
            await stream.write(FRAME)
            await stream.read()

        yield over_stream
        await stream.close()


async def _measure(ports: dict[str, int]) -> list[Hop]:
    rounds: dict[str, list[list[float]]] = {transport: [] for transport in ports}
    for _ in range(ROUNDS):
        for transport, port in ports.items():
            times = []
            async with _round_trip(transport, port) as round_trip:
                for _ in range(ROUND_TRIPS):
                    begun = time.perf_counter()
                    await round_trip()
                    times.append((time.perf_counter() - begun) * 1e6)
            rounds[transport].append(sorted(times))
    return [
        Hop(
            transport,
            median(times[ROUND_TRIPS // 2] for times in measured),
            median(times[ROUND_TRIPS * 99 // 100] for times in measured),
        )
        for transport, measured in rounds.items()
    ]


def measure() -> list[Hop]:
    """Measure both transports in alternation."""
    ports = free_ports(len(TRANSPORTS))
    command = [sys.executable, "-m", "bench.hops", *map(str, ports)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n", "the server began"
            return uvloop.run(_measure(dict(zip(TRANSPORTS, ports, strict=True))))
        finally:
            server.kill()


if __name__ == "__main__":
    uvloop.run(serve(*map(int, sys.argv[1:3])))
