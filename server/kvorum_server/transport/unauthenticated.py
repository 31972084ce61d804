"""Limits the memory of unauthenticated connections. This module performs no I/O.

A connection is unauthenticated until a handler accepts a complete request for a method that is not
public. If the file descriptors for authenticated clients are used up, a client's connection is
served but still counts as unauthenticated.

At a limit, the oldest connection from the source (IPv4 address or IPv6 /64) with the most
connections is closed. At the limit on buffered bytes, the largest connection from the source with
the most bytes is closed instead. A flood from one source therefore does not lock out other clients.

This module also limits the file descriptors of all incoming connections, authenticated or not, so
that enough remain for the node's write-ahead log files.
"""

import ipaddress
from collections.abc import Callable
from dataclasses import dataclass

from kvorum_server.transport.rejections import Limit, Rejections

UNAUTHENTICATED_MAX = 256
"""The number of file descriptors reserved for unauthenticated connections, unless that exceeds a
quarter of the port's descriptors.
"""
UNAUTHENTICATED_BYTES_MAX = 64 << 20
"""The limit on the buffered bytes of first requests."""
PLAIN_OVERHEAD_BYTES = 32 << 10
"""The memory of an idle connection without TLS, rounded up."""
TLS_OVERHEAD_BYTES = 128 << 10
"""Likewise, with TLS."""
TLS_CONNECTIONS_MIN = 2048
"""The limit on the total overhead allows at least this number of TLS connections."""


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
    """The bytes of the first request that are in memory."""
    overhead_bytes: int = PLAIN_OVERHEAD_BYTES
    """The estimated memory of the connection apart from ``buffered_bytes``."""
    files: int = 1
    """The number of file descriptors, which is 0 once the connection is no longer counted."""


class _BySource:
    """A set of connections, grouped by source network, oldest first."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[UnauthenticatedConnection, None]] = {}
        self.count = 0

    def __contains__(self, connection: UnauthenticatedConnection) -> bool:
        return connection in self.groups.get(connection.network, ())

    def add(self, connection: UnauthenticatedConnection) -> None:
        if connection not in self:
            self.count += 1
        self.groups.setdefault(connection.network, {})[connection] = None

    def discard(self, connection: UnauthenticatedConnection) -> None:
        if connection in self:
            self.count -= 1
            del self.groups[connection.network][connection]
            if not self.groups[connection.network]:
                del self.groups[connection.network]

    def oldest_of_busiest(self) -> UnauthenticatedConnection:
        busiest = max(self.groups.values(), key=len)
        return next(iter(busiest))


class UnauthenticatedConnections:
    """The resource usage and limits of one port's connections.

    Methods that return connections have evicted them at a limit. The caller must close them.

    The limit on the connections' total overhead is sized for `clients_max` TLS connections, or for
    ``TLS_CONNECTIONS_MIN`` if that is more.
    """

    def __init__(
        self,
        *,
        files_max: int,
        clients_max: int = 0,
        bytes_max: int = UNAUTHENTICATED_BYTES_MAX,
        rejections: Rejections | None = None,
    ) -> None:
        self._rejections = rejections or Rejections()
        self._files_max = files_max
        self._client_files_max = files_max - min(UNAUTHENTICATED_MAX, files_max // 4)
        """The maximum number of file descriptors for authenticated client connections. These are
        never evicted, so the number is lower than `files_max` to let other nodes, health checks and
        administrators connect.
        """
        self._authenticated_files = 0
        self._overhead_bytes_max = max(clients_max, TLS_CONNECTIONS_MIN) * TLS_OVERHEAD_BYTES
        self._overhead_bytes = 0
        self._bytes_max = bytes_max
        self._all = _BySource()
        self.buffered_bytes = 0
        self.files = 0
        """File descriptors used by all connections, authenticated or not."""

    def enter(self, connection: UnauthenticatedConnection) -> list[UnauthenticatedConnection]:
        """Start tracking the new `connection`, which may itself be evicted."""
        self._all.add(connection)
        self._overhead_bytes += connection.overhead_bytes
        self.files += connection.files
        return self._evict()

    def start_tls(self, connection: UnauthenticatedConnection) -> list[UnauthenticatedConnection]:
        if connection in self._all:
            self._overhead_bytes += TLS_OVERHEAD_BYTES - connection.overhead_bytes
            connection.overhead_bytes = TLS_OVERHEAD_BYTES
        return self._evict()

    def buffer(
        self, connection: UnauthenticatedConnection, size: int
    ) -> list[UnauthenticatedConnection]:
        if connection in self._all:
            self.buffered_bytes += size - connection.buffered_bytes
            connection.buffered_bytes = size
        return self._evict()

    def can_admit(self, connection: UnauthenticatedConnection) -> bool:
        """Return whether the node has capacity to keep `connection` as an authenticated one."""
        return self._authenticated_files + connection.files <= self._client_files_max

    @property
    def usage(self) -> tuple[int, int]:
        """The file descriptors of authenticated connections, and their limit."""
        return self._authenticated_files, self._client_files_max

    def mark_authenticated(self, connection: UnauthenticatedConnection) -> None:
        """Protect `connection` from eviction. Idempotent."""
        if connection in self._all:
            self._all.discard(connection)
            self._authenticated_files += connection.files
            self._overhead_bytes -= connection.overhead_bytes
            self.buffered_bytes -= connection.buffered_bytes
            connection.buffered_bytes = 0

    def leave(self, connection: UnauthenticatedConnection) -> None:
        """Stop counting the closed `connection`. Idempotent."""
        # This releases everything except the file descriptors, which are subtracted below.
        self.mark_authenticated(connection)
        self.files -= connection.files
        self._authenticated_files -= connection.files
        connection.files = 0

    def _evict(self) -> list[UnauthenticatedConnection]:
        evicted = []
        while self._all.count:
            lacks_files = self.files > self._files_max
            if self.buffered_bytes > self._bytes_max:
                group = max(self._all.groups.values(), key=_buffered_bytes)
                victim = max(group, key=lambda connection: connection.buffered_bytes)
            elif lacks_files or self._overhead_bytes > self._overhead_bytes_max:
                victim = self._all.oldest_of_busiest()
            else:
                break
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
