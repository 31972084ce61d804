"""Who may connect before anybody knows them, without I/O.

A connection is a *stranger* until a handler has taken its first whole request. Strangers have few
places and little memory together. When there is no more, the oldest one goes that comes from where
most of them come from: a flood drives out itself, and who speaks quickly gets in. Whoever is none
any more goes on counting for the files that the process may open, which the log needs as well.
"""

import ipaddress
from collections.abc import Callable
from dataclasses import dataclass

STRANGERS_MAX = 256
STRANGERS_BYTES_MAX = 64 << 20
FILES_RESERVED = 400
"""For the log, the state, and the streams that this node dials."""


@dataclass(slots=True, eq=False)
class UnauthenticatedConnection:
    """A connection, from the moment on at which it was accepted."""

    network: str
    """Where it comes from, see :func:`network_of`."""
    drop: Callable[[], object]
    """Has its driver end it."""
    buffered_bytes: int = 0
    """Of its first request."""
    files: int = 1


class UnauthenticatedConnections:
    """The books of all connections from outside. Who has to go is returned, and forgotten here."""

    def __init__(
        self,
        *,
        files_max: int,
        strangers_max: int = STRANGERS_MAX,
        bytes_max: int = STRANGERS_BYTES_MAX,
    ) -> None:
        self._files_max = files_max
        self._client_files_max = files_max - min(strangers_max, files_max // 4)
        """The rest is reserved for newcomers, such as peers, probes and administrators."""
        self._settled_files = 0
        self._strangers_max = strangers_max
        self._bytes_max = bytes_max
        self._networks: dict[str, dict[UnauthenticatedConnection, None]] = {}
        """The oldest first."""
        self.count = 0
        self.buffered_bytes = 0
        self.files = 0
        """Of all connections, strangers or not."""

    def enter(self, stranger: UnauthenticatedConnection) -> list[UnauthenticatedConnection]:
        """Somebody has connected; who makes room, perhaps the newcomer itself."""
        self._networks.setdefault(stranger.network, {})[stranger] = None
        self.count += 1
        self.files += stranger.files
        return self._make_room()

    def buffer(
        self, stranger: UnauthenticatedConnection, size: int
    ) -> list[UnauthenticatedConnection]:
        """So much of its first request is here; who makes room."""
        if self._is_stranger(stranger):
            self.buffered_bytes += size - stranger.buffered_bytes
            stranger.buffered_bytes = size
        return self._make_room()

    def hold(
        self, stranger: UnauthenticatedConnection, files: int
    ) -> list[UnauthenticatedConnection]:
        """It takes so many files from now on; who makes room."""
        if stranger.files:  # else it has gone
            self.files += files - stranger.files
            if not self._is_stranger(stranger):
                self._settled_files += files - stranger.files
            stranger.files = files
        return self._make_room()

    def may_settle(self, stranger: UnauthenticatedConnection) -> bool:
        """Return whether a client can settle without taking the files reserved for newcomers."""
        return self._settled_files + stranger.files <= self._client_files_max

    def settle(self, stranger: UnauthenticatedConnection) -> None:
        """A handler has taken a request of it: it is no stranger any more. Idempotent."""
        group = self._networks.get(stranger.network, {})
        if stranger in group:
            self._settled_files += stranger.files
            del group[stranger]
            if not group:
                del self._networks[stranger.network]
            self.count -= 1
            self.buffered_bytes -= stranger.buffered_bytes
            stranger.buffered_bytes = 0

    def leave(self, stranger: UnauthenticatedConnection) -> None:
        """The connection is gone. Idempotent."""
        self.settle(stranger)
        self.files -= stranger.files
        self._settled_files -= stranger.files
        stranger.files = 0

    def _is_stranger(self, stranger: UnauthenticatedConnection) -> bool:
        return stranger in self._networks.get(stranger.network, {})

    def _make_room(self) -> list[UnauthenticatedConnection]:
        leaving = []
        while self.count and (
            self.count > self._strangers_max
            or self.buffered_bytes > self._bytes_max
            or self.files > self._files_max
        ):
            if self.buffered_bytes > self._bytes_max:
                group = max(self._networks.values(), key=_buffered_bytes)
                goes = max(group, key=lambda stranger: stranger.buffered_bytes)
            else:
                largest = max(self._networks, key=lambda network: len(self._networks[network]))
                goes = next(iter(self._networks[largest]))
            self.leave(goes)
            leaving.append(goes)
        return leaving


def _buffered_bytes(group: dict[UnauthenticatedConnection, None]) -> int:
    return sum(stranger.buffered_bytes for stranger in group)


def files_for_connections(open_files_max: int) -> int:
    """How many files connections may take of those that the process may open.

    >>> files_for_connections(1024), files_for_connections(100)
    (624, 50)
    """
    return max(open_files_max - FILES_RESERVED, open_files_max // 2)


def network_of(host: str) -> str:
    """What somebody has who has one address; with IPv6 that is a network.

    >>> network_of("10.0.0.7"), network_of("::ffff:10.0.0.7"), network_of("2001:db8::1:2:3")
    ('10.0.0.7', '10.0.0.7', '2001:db8::')
    """
    address = ipaddress.ip_address(host.partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.ip_network((int(address), 64), strict=False).network_address)
