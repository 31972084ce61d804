"""The client process: ``python -m bench.client SYSTEM ENDPOINTS``.

Each system under test gets one such process, started by the interpreter that has its client
library. All use uvloop and the loop in ``load``, except ``h2load``, which has its own. The process
reads JSON jobs from standard input, one per line, writes each measurement to standard output, and
exits at end of file. Input is read in a thread, so that the connection stays alive while another
system is measured.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import uvloop

from bench.load import Connection, Job, Measurement, run


def connect(system: str, endpoints: str) -> Connection:
    """Return a connection to the named system."""
    match system:
        case "kvorum":
            from bench.kvorum_client import KvorumConnection

            return KvorumConnection(endpoints)
        case "kvorum over grpc":
            from bench.kvorum_client import KvorumConnection

            return KvorumConnection(endpoints, transport="grpc")
        case "guarded kvorum":
            from bench.kvorum_client import KvorumConnection

            endpoints, *files = endpoints.split("#")
            return KvorumConnection(endpoints, files)
        case "etcd":
            from bench.etcd_client import EtcdConnection

            return EtcdConnection(endpoints)
        case "impatient etcd":
            from bench.etcd_client import IMPATIENCE_SECONDS, EtcdConnection

            return EtcdConnection(endpoints, patience_seconds=IMPATIENCE_SECONDS)
        case "etcd by hand":
            from bench.etcd_client import ByHandConnection

            return ByHandConnection(endpoints)
        case "redis":
            from bench.redis_client import RedisConnection

            return RedisConnection(endpoints)
    raise ValueError(f"unknown system: {system}")


async def serve(system: str, endpoints: str) -> None:
    """Connect to the system and run jobs until end of input."""
    if system == "etcd by h2load":
        from bench import h2load
        from bench.grpc_endpoint import ETCD, Endpoint

        await answer(partial(h2load.run, Endpoint(ETCD, endpoints.split(",")[0])))
        return
    connection = connect(system, endpoints)
    try:
        await answer(partial(run, connection))
    finally:
        await connection.close()


async def answer(work: Callable[[Job], Awaitable[Measurement]]) -> None:
    """Run `work` on each input job and write its measurement."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        measurement = await work(Job.of(line))
        sys.stdout.buffer.write(measurement.line())
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:3]))
