"""The client process: ``python -m bench.client SYSTEM ENDPOINTS``.

Each system under test gets one such process, which runs the loop in ``load`` on uvloop. It
reads JSON jobs from standard input, one per line, writes each measurement to standard output, and
exits at end of file. Input is read in a thread, so that the connection stays alive while another
system is measured.
"""

import asyncio
import sys

import uvloop

from bench.etcd_client import EtcdConnection
from bench.kvorum_client import KvorumConnection
from bench.load import Connection, Job, run


def connect(system: str, endpoints: str) -> Connection:
    """Return a connection to the named system."""
    match system:
        case "kvorum":
            return KvorumConnection(endpoints)
        case "kvorum over grpc":
            return KvorumConnection(endpoints, transport="grpc")
        case "kvorum with TLS":
            endpoints, *files = endpoints.split("#")
            return KvorumConnection(endpoints, files)
        case "etcd":
            return EtcdConnection(endpoints)
    raise ValueError(f"no client is defined for the system {system!r}")


async def serve(system: str, endpoints: str) -> None:
    """Connect to the system and run jobs until end of input."""
    connection = connect(system, endpoints)
    try:
        while line := await asyncio.to_thread(sys.stdin.readline):
            measurement = await run(connection, Job.of(line))
            sys.stdout.buffer.write(measurement.line())
            sys.stdout.buffer.flush()
    finally:
        await connection.close()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:3]))
