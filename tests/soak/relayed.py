"""The third client process of a soak run: clients that reach only a TCP load balancer.

It has the same command line as ``load.py``, with the balancer as the endpoint.
"""

import asyncio
import logging
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Any

import kvorum
from kvorum_server.config.initial_cluster import split_address
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.guarded import PASSWORD
from tests.simulator.checks.checkers import require
from tests.soak.evidence import Recorder
from tests.soak.load import DATA
from tests.soak.rounds import Workloads
from tests.soak.size import SIZES, Size

RATE = 1.0
COUNTERS = 8
"""The keys of each client, which are spread over the partitions."""
CALL_SECONDS = 5.0
"""The timeout of a write. It is shorter than a login's, so that a stalled login is an error."""


class OutsideLoop(asyncio.SelectorEventLoop):
    """An event loop whose connections hang, as behind a firewall, except those to `balancer`."""

    def __init__(self, balancer: str) -> None:
        super().__init__()
        self._balancer = split_address(balancer)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if address != self._balancer:
            await self.create_future()
        await super().sock_connect(sock, address)


class Relayed(Workloads):
    """Clients with passwords that increment and watch their own counters."""

    def __init__(self, size: Size, balancer: str, tls: kvorum.TLS, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._size, self._balancer, self._tls = size, balancer, tls

    async def run(self) -> None:
        """Run all clients until standard input is closed."""
        started = asyncio.Barrier(self._size.relayed_clients + 1)
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._size.relayed_clients):
                tasks.create_task(self._serve(number, started))
            await started.wait()
            await self._run_until_stopped()

    async def _serve(self, number: int, started: asyncio.Barrier) -> None:
        prefix = f"{DATA}relayed/{number}/"
        watched: dict[bytes, int] = {}
        client = kvorum.AsyncClient(
            self._balancer,
            timeout=WAIT_TIMEOUT_SECONDS,
            tls=self._tls,
            user=self._size.user(number),
            password=PASSWORD,
        )

        async def increment(count: int) -> None:
            key = f"{prefix}{count % COUNTERS}".encode()
            value = await client.increment(key, timeout=CALL_SECONDS)
            require(value > watched.get(key, 0), f"an increment of {key!r} returned {value} again")
            # Events of earlier rounds may be pending, if their increments timed out.
            while watched.get(key, 0) < value:
                event = await asyncio.wait_for(anext(watch), 2 * WAIT_TIMEOUT_SECONDS)
                expected = watched.get(event.key, 0) + 1
                watched[event.key] = found = int(event.value)
                require(found == expected, f"{event.key!r} changed to {found}, not {expected}")

        async with client, client.watch(prefix=prefix) as watch:
            await started.wait()
            await self._repeat("relayed", RATE, increment)


async def _main(size: str, balancer: str, directory: str, *tls: str) -> None:
    with Recorder(Path(directory)) as recorder:
        await Relayed(SIZES[size], balancer, kvorum.TLS(*tls), recorder).run()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s")
    with asyncio.Runner(loop_factory=partial(OutsideLoop, sys.argv[2])) as runner:
        runner.run(_main(*sys.argv[1:]))
