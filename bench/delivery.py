"""Measure the cost and latency of watches on a fully loaded cluster.

One client keeps puts in flight, as in ``throughput``. A number of watches on one stream receive
every put and discard the events. A second client periodically writes and watches one key, and
measures the time from the start of the put to its response and to its event.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc.aio

from bench.load import Job, percentile_ms
from bench.systems import KvorumSystem, Testbed
from kvorum import AsyncClient
from kvorum_proto.kv_pb2 import ClientHello, WatchCreate, WatchFrame

WATCH = "/kvorum.v1.KV/Watch"
PROBE = "probe"
PROBE_PAUSE_SECONDS = 0.01
IN_FLIGHT = 256


@dataclass(frozen=True, slots=True)
class Delivery:
    """The put rate, server CPU time and latencies for one number of watches."""

    watches: int
    per_second: float
    servers_cpu_us: float
    delivered_megabytes: float
    response_p50_ms: float
    event_p50_ms: float
    event_p99_ms: float


async def measure(
    system: KvorumSystem, counts: Sequence[int], seconds: float, log: Callable[[str], None]
) -> list[Delivery]:
    """Measure each number of watches in `counts`, on the same cluster."""
    async with Testbed([system]) as testbed:
        (load,) = testbed.clients
        await load.run(Job(operation="fill"))
        found = []
        for count in counts:
            log(f"{count} watches")
            job = Job(
                operation="put",
                in_flight=IN_FLIGHT,
                seconds=seconds,
                warm_up_seconds=1.0,
                servers=system.processes,
            )
            async with _watched(system.cluster.nodes[0].address, count) as frame_sizes:
                probe = asyncio.create_task(_probe(system.cluster.endpoints, seconds))
                result = await load.run(job)
                responses, events = await probe
                found.append(
                    Delivery(
                        watches=count,
                        per_second=result.per_second,
                        servers_cpu_us=result.servers_cpu_us,
                        delivered_megabytes=round(sum(frame_sizes) / 1e6, 1),
                        response_p50_ms=percentile_ms(responses, 0.5),
                        event_p50_ms=percentile_ms(events, 0.5),
                        event_p99_ms=percentile_ms(events, 0.99),
                    )
                )
        return found


@asynccontextmanager
async def _watched(address: str, count: int) -> AsyncIterator[list[int]]:
    """Open `count` watches on all benchmark keys, and provide the list of received frame sizes."""
    frame_sizes: list[int] = []
    async with grpc.aio.insecure_channel(address) as channel:
        call = channel.stream_stream(WATCH, None, None)(None)
        created = [
            WatchCreate(watch=number, group=1, key=b"key/", range_end=b"key0")
            for number in range(1, count + 1)
        ]
        frame = WatchFrame(hello=ClientHello(wire_version=1), created=created)
        await call.write(frame.SerializeToString())

        async def read_frames() -> None:
            while isinstance(data := await call.read(), bytes):
                frame_sizes.append(len(data))

        reader = asyncio.create_task(read_frames())
        try:
            yield frame_sizes
        finally:
            reader.cancel()
            await asyncio.wait([reader])


async def _probe(endpoints: str, seconds: float) -> tuple[list[int], list[int]]:
    """Return the sorted nanoseconds from the start of each put to its response and its event."""
    responses, events = [], []
    async with AsyncClient(endpoints, timeout=30) as client, client.watch(PROBE) as watch:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            began = time.monotonic_ns()
            next_event = asyncio.ensure_future(anext(watch))
            await client.put(PROBE, "")
            responses.append(time.monotonic_ns() - began)
            await next_event
            events.append(time.monotonic_ns() - began)
            await asyncio.sleep(PROBE_PAUSE_SECONDS)
    return sorted(responses), sorted(events)
