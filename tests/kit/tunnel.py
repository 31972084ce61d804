"""A TCP load balancer, and split-horizon DNS that hides the nodes from the test process."""

import asyncio
import contextlib
import itertools
import socket
import threading
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from kvorum_server.config.initial_cluster import split_address
from tests.kit.cluster import UNREACHABLE, Location, NodeProcess, free_ports, loopback

FAULTS = ("refused", "blackholed", "unresolvable")


def named_locations(count: int) -> list[Location]:
    """Return locations that `hidden` can make unreachable."""
    return [Location(one.address.replace("127.0.0.1", "localhost")) for one in loopback(count)]


@contextlib.contextmanager
def hidden(fault: str = "refused", only: NodeProcess | None = None) -> Iterator[None]:
    """Make ``localhost``, or `only` one node there, unreachable for this process."""
    resolve = socket.getaddrinfo
    # The kernel ignores new connections while the accept queue is full.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
        pytest.MonkeyPatch.context() as patch,
    ):

        def resolve_outside(host: str, port: int, *rest: Any, **options: Any) -> Any:
            if host == "localhost" and (only is None or only.address == f"{host}:{port}"):
                if fault == "unresolvable":
                    raise socket.gaierror(socket.EAI_NONAME, "unknown name")
                host, port = (
                    split_address(UNREACHABLE) if fault == "refused" else full.getsockname()
                )
            return resolve(host, port, *rest, **options)

        patch.setattr(socket, "getaddrinfo", resolve_outside)
        yield


class Balancer:
    """Forwards each connection to the next of `nodes`, even to a dead one. Runs in a thread."""

    def __init__(self, nodes: Sequence[NodeProcess]) -> None:
        self._ports = itertools.cycle(split_address(node.address)[1] for node in nodes)
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.accepted = self.open = 0
        self.stalls = 0
        """The number of further connections that get no response, as from a stalled node."""
        self._socket = socket.create_server(split_address(self.address))
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self) -> Balancer:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()

    async def _run(self) -> None:
        with contextlib.closing(await asyncio.start_server(self._forward, sock=self._socket)):
            await asyncio.to_thread(self._stop.wait)
            # Stop accepting, and let the last connections reach `_forward`, which closes them.
            # asyncio needs three iterations of the event loop for that.
            asyncio.get_running_loop().remove_reader(self._socket)
            for _ in range(3):
                await asyncio.sleep(0)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        if self.stalls:
            self.stalls -= 1
            with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
                await reader.read()
            return
        self.open += 1
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            from_node, to_node = await asyncio.open_connection("127.0.0.1", next(self._ports))
            with contextlib.closing(to_node):
                await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))
        self.open -= 1


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
