"""A process that floods a test node with idle and malformed connections.

``python -m tests.integration.support.flood ADDRESS COUNT`` prints one line when MANY connections
have been opened, and another after COUNT connections.
"""

import asyncio
import contextlib
import sys

CONCURRENCY = 600
"""More than the test node has file descriptors for."""

MANY = 200

PREAMBLES = (
    b"",
    b"kvorum/1 KV/Session\n",
    b"kvorum/1 KV/Session\n\x00\x7f\xff\xff" + b"x" * 10_000,
    b"kvorum/1 KV/Session\n\x00\x00\x00\x04junk",
    b"GET /livez HTTP/1.1\r\n",
    b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\x00" * 9,
    b"\x16\x03\x01\x02\x00\x01",
    b"\xff" * 1000,
)


async def flood(address: str, count: int) -> None:
    """Open `count` connections, reconnecting whenever the node closes one."""
    host, _, port = address.rpartition(":")
    numbers = iter(range(count))
    open_count = 0

    async def connect_repeatedly() -> None:
        nonlocal open_count
        for number in numbers:
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(host, int(port))
                open_count += 1
                if open_count == MANY:
                    print("standing", flush=True)
                writer.write(PREAMBLES[number % len(PREAMBLES)])
                while await reader.read(1 << 16):
                    pass
                writer.close()

    tasks = [asyncio.create_task(connect_repeatedly()) for _ in range(CONCURRENCY)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(flood(sys.argv[1], int(sys.argv[2])))
