"""Limits the TLS handshakes that start in one event loop iteration, and chooses their order.

A handshake takes milliseconds of CPU time, and all clients reconnect together after a failover.
Only starts are limited, so a stalled handshake delays no other.
"""

import asyncio
import select
import socket

from kvorum_proto.net.tls import NODE_MARKER

STARTS_PER_ITERATION = 2
"""The limit for clients, and separately for nodes, because any caller can claim to be a node."""
HANG_UP = getattr(select, "POLLRDHUP", select.POLLHUP)

type Waiting = dict[str, dict[socket.socket, None]]
"""Sockets by source network. Both levels are ordered by their latest arrival."""


class HandshakeQueue:
    def __init__(self) -> None:
        self._nodes: Waiting = {}
        self._clients: Waiting = {}
        self._turns: dict[socket.socket, tuple[Waiting, str, asyncio.Future[bool]]] = {}
        """Each socket's queue, its source network, and the future that :meth:`add` returned."""
        self._is_scheduled = False

    def add(self, accepted: socket.socket, network: str, hello: bytes) -> asyncio.Future[bool]:
        """Queue a socket whose first bytes are `hello`. The result is True when its handshake may
        start, or False if the connection has ended.
        """
        waiting = self._nodes if NODE_MARKER.encode() in hello else self._clients
        waiting[network] = waiting.pop(network, {})  # moves the network to the end
        waiting[network][accepted] = None
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._turns[accepted] = waiting, network, turn
        self._schedule()
        return turn

    def remove(self, accepted: socket.socket, *, may_start: bool = False) -> None:
        """End the wait of `accepted`, if it is queued."""
        if accepted in self._turns:
            waiting, network, turn = self._turns.pop(accepted)
            del waiting[network][accepted]
            if not waiting[network]:
                del waiting[network]
            if not turn.done():
                turn.set_result(may_start)

    def _schedule(self) -> None:
        if self._turns and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_some)

    def _start_some(self) -> None:
        self._is_scheduled = False
        for waiting in (self._nodes, self._clients):
            started = 0
            while waiting and started < STARTS_PER_ITERATION:
                # The source with the fewest sockets is first, so that a flood delays only itself.
                # The newest socket is first, because the client of the oldest is about to time out.
                sockets = min(reversed(waiting.values()), key=len)
                accepted = next(reversed(sockets))
                is_open = _is_open(accepted)
                self.remove(accepted, may_start=is_open)
                if is_open:
                    started += 1
        self._schedule()


def _is_open(accepted: socket.socket) -> bool:
    """Return whether the client is still connected, without consuming its unread bytes."""
    if accepted.fileno() < 0:
        return False
    poll = select.poll()
    poll.register(accepted, HANG_UP)
    return not poll.poll(0)
