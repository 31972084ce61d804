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
        case "kvorum with TLS":
            from bench.kvorum_client import KvorumConnection

            endpoints, *files = endpoints.split("#")
            return KvorumConnection(endpoints, files)
        case "etcd":
            from bench.etcd_client import EtcdConnection

            return EtcdConnection(endpoints)
        case "etcd, short timeout":
            from bench.etcd_client import SHORT_TIMEOUT_SECONDS, EtcdConnection

            return EtcdConnection(endpoints, timeout_seconds=SHORT_TIMEOUT_SECONDS)
        case "etcd, Go recipes":
            from bench.etcd_client import GoRecipesConnection

            return GoRecipesConnection(endpoints)
        case "redis":
            from bench.redis_client import RedisConnection

            return RedisConnection(endpoints)
    raise ValueError(f"no client is defined for the system {system!r}")


async def serve(system: str, endpoints: str) -> None:
    """Connect to the system and run jobs until end of input."""
    if system == "etcd by h2load":
        from bench import h2load
        from bench.grpc_endpoint import ETCD, Endpoint

        await run_jobs(partial(h2load.run, Endpoint(ETCD, endpoints.split(",")[0])))
        return
    connection = connect(system, endpoints)
    try:
        await run_jobs(partial(run, connection))
    finally:
        await connection.close()


async def run_jobs(work: Callable[[Job], Awaitable[Measurement]]) -> None:
    """Run `work` on each input job and write its measurement."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        measurement = await work(Job.of(line))
        sys.stdout.buffer.write(measurement.line())
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:3]))
