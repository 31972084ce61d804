"""Limits the number and total memory of unauthenticated connections. This module performs no I/O.

A connection is unauthenticated until a handler accepts its first complete request. If there are too
many, the oldest connection from the source (IPv4 address or IPv6 /64) with the most connections is
closed. A flood from one source therefore does not lock out other clients.

This module also limits the file descriptors of all incoming connections, authenticated or not, so
that enough remain for the node's write-ahead log files.
"""

import ipaddress
from collections.abc import Callable
from dataclasses import dataclass

from kvorum_server.transport.rejections import Limit, Rejections

UNAUTHENTICATED_MAX = 256
UNAUTHENTICATED_BYTES_MAX = 64 << 20


@dataclass(slots=True, eq=False)
class UnauthenticatedConnection:
    """A record of the memory and file descriptors that one incoming connection uses.

    The record is kept until the connection closes. After the client has authenticated, only the
    file descriptors are counted.
    """

    network: str
    """The source network; see :func:`network_of`."""
    drop: Callable[[], object]
    """Closes the connection."""
    buffered_bytes: int = 0
    """The number of bytes of this connection's first request that are held in memory. It is 0 once
    the client has authenticated.
    """
    files: int = 1


class UnauthenticatedConnections:
    """Limits the number and memory use of unauthenticated connections, and the file descriptors of
    all incoming connections.

    Call :meth:`enter` to register a new connection, and :meth:`buffer` to report its buffered
    bytes. If a limit is exceeded, both methods return unauthenticated connections that the caller
    must close. This object stops tracking those connections, and counts them in ``rejections``.
    """

    def __init__(
        self,
        *,
        files_max: int,
        count_max: int = UNAUTHENTICATED_MAX,
        bytes_max: int = UNAUTHENTICATED_BYTES_MAX,
        rejections: Rejections | None = None,
    ) -> None:
        self._rejections = rejections or Rejections()
        self._files_max = files_max
        self._client_files_max = files_max - min(count_max, files_max // 4)
        """The maximum number of file descriptors for authenticated client connections. It is lower
        than `files_max`, so that other nodes, health checks and administrators can still connect.
        """
        self._authenticated_files = 0
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._networks: dict[str, dict[UnauthenticatedConnection, None]] = {}
        """The unauthenticated connections, oldest first, grouped by the client's IPv4 address or
        IPv6 /64 prefix.
        """
        self.count = 0
        self.buffered_bytes = 0
        self.files = 0
        """File descriptors used by all connections, authenticated or not."""

    def enter(self, connection: UnauthenticatedConnection) -> list[UnauthenticatedConnection]:
        """Start tracking the new `connection`. Return the connections that must be closed to stay
        within the limits on connections, memory and file descriptors. The new connection may be one
        of them.
        """
        self._networks.setdefault(connection.network, {})[connection] = None
        self.count += 1
        self.files += connection.files
        return self._evict()

    def buffer(
        self, connection: UnauthenticatedConnection, size: int
    ) -> list[UnauthenticatedConnection]:
        """Record that `connection` has `size` bytes of received data in memory. Return the
        connections that must be closed to stay within the limits for unauthenticated connections.
        """
        if self._is_unauthenticated(connection):
            self.buffered_bytes += size - connection.buffered_bytes
            connection.buffered_bytes = size
        return self._evict()

    def can_admit(self, connection: UnauthenticatedConnection) -> bool:
        """Return whether the node has capacity to keep `connection` as an authenticated connection.

        Authenticated connections are never closed to make space for new ones. They may therefore
        use only part of the node's file descriptors, so that new connections can still be accepted.
        """
        return self._authenticated_files + connection.files <= self._client_files_max

    def mark_authenticated(self, connection: UnauthenticatedConnection) -> None:
        """Mark a connection as authenticated, so that it is not closed to make space for new ones.
        Idempotent.
        """
        group = self._networks.get(connection.network, {})
        if connection in group:
            self._authenticated_files += connection.files
            del group[connection]
            if not group:
                del self._networks[connection.network]
            self.count -= 1
            self.buffered_bytes -= connection.buffered_bytes
            connection.buffered_bytes = 0

    def leave(self, connection: UnauthenticatedConnection) -> None:
        """Stop counting `connection`, which has closed, against the limits on connections, memory
        and file descriptors. Idempotent.
        """
        self.mark_authenticated(connection)
        self.files -= connection.files
        self._authenticated_files -= connection.files
        connection.files = 0

    def _is_unauthenticated(self, connection: UnauthenticatedConnection) -> bool:
        return connection in self._networks.get(connection.network, {})

    def _evict(self) -> list[UnauthenticatedConnection]:
        evicted = []
        while self.count and (
            self.count > self._count_max
            or self.buffered_bytes > self._bytes_max
            or self.files > self._files_max
        ):
            if self.buffered_bytes > self._bytes_max:
                group = max(self._networks.values(), key=_buffered_bytes)
                victim = max(group, key=lambda connection: connection.buffered_bytes)
            else:
                largest = max(self._networks, key=lambda network: len(self._networks[network]))
                victim = next(iter(self._networks[largest]))
            lacks_files = self.files > self._files_max
            self._rejections.add(Limit.OPEN_FILES if lacks_files else Limit.PENDING_CONNECTIONS)
            self.leave(victim)
            evicted.append(victim)
        return evicted


def _buffered_bytes(group: dict[UnauthenticatedConnection, None]) -> int:
    return sum(connection.buffered_bytes for connection in group)


def network_of(host: str) -> str:
    """Return the key for per-source limits: the IPv4 address or the IPv6 /64.

    >>> network_of("10.0.0.7"), network_of("::ffff:10.0.0.7"), network_of("2001:db8::1:2:3")
    ('10.0.0.7', '10.0.0.7', '2001:db8::')
    """
    address = ipaddress.ip_address(host.partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.ip_network((int(address), 64), strict=False).network_address)
