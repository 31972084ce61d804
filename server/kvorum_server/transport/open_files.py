"""Counts the process's open files, raises their limit, and divides it among the node's ports."""

import contextlib
import os
import resource
from dataclasses import dataclass
from typing import Self

from kvorum_server.config.options import Config
from kvorum_server.transport.unauthenticated import UNAUTHENTICATED_MAX

FILES_RESERVED = 400
"""The minimum number of file descriptors that incoming connections must leave free: 256 for
RocksDB, and the rest for the write-ahead log, outgoing connections and closing connections. Under a
very low limit, only half of the descriptors are reserved.
"""
PROBE_PORT_FILES_MAX = 512
STREAMS_DEFAULT_MAX = 32_768
"""Bounds the memory of client streams where the limit on open files is very high."""
LIMIT_ADVISED = 4096
"""The lowest limit on open files that a warning recommends."""
FALLBACK_LIMIT = 10_240
"""The soft limit to set if the hard limit cannot be used, such as the unlimited one of macOS."""


def open_files() -> tuple[int, int]:
    """Return the number of open file descriptors (0 if unknown) and their limit."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        return len(os.listdir("/proc/self/fd")), limit
    except OSError:
        return 0, limit


def raise_open_file_limit() -> None:
    """Raise this process's soft limit on open files to its hard limit, if the system allows it.

    The usual soft limit of 1,024 protects programs that call ``select``. A node does not call
    ``select``, and starts no child process that would inherit the raised limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, FALLBACK_LIMIT):
        if wanted > soft:
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                return


@dataclass(frozen=True, slots=True)
class FileBudget:
    """The maximum number of incoming connections on each of a node's ports.

    ``main``, ``probes`` and ``dns`` are the maxima for the ports set by the options ``listen``,
    ``http_listen`` and ``dns_listen``, respectively. ``limit`` is the process's limit on open
    files.
    """

    limit: int
    main: int
    probes: int
    dns: int

    @classmethod
    def of(cls, config: Config, limit: int | None = None) -> Self:
        """Divide `limit` open files, by default this process's limit, among the node's ports.

        >>> FileBudget.of(Config(), 1024)
        FileBudget(limit=1024, main=624, probes=0, dns=0)
        >>> FileBudget.of(Config(http_listen="localhost:1", dns_listen="localhost:2"), 1024)
        FileBudget(limit=1024, main=482, probes=78, dns=64)
        """
        if limit is None:
            limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        # A higher limit has a larger reserve, because a node forwards the gRPC and HTTP requests of
        # each user over separate connections.
        available = max(limit - max(FILES_RESERVED, limit // 4), limit // 2)
        # Each of the two optional ports gets at most an eighth, so that most remain for clients.
        share = available // 8
        probes = min(share, PROBE_PORT_FILES_MAX) if config.http_listen else 0
        dns = min(share, config.dns_connections_max) if config.dns_listen else 0
        return cls(limit, available - probes - dns, probes, dns)

    @property
    def relays(self) -> int:
        """The maximum number of relayed connections to and from other nodes."""
        return self.limit // 16

    def client_streams(self, config: Config) -> int:
        """Return the limit on client streams. The default leaves descriptors for the other APIs.

        >>> [FileBudget.of(Config(), n).client_streams(Config()) for n in (1024, 16_384, 1 << 20)]
        [2048, 9216, 32768]
        """
        derived = min(self.main * 3 // 4, STREAMS_DEFAULT_MAX)
        return config.client_connections_max or max(derived, config.client_calls_max)

    def warning(self, clients: int) -> str:
        """Return a warning if the limit on open files is too low for `clients`, or else ""."""
        # The port also needs capacity for unauthenticated connections.
        if self.main >= clients + UNAUTHENTICATED_MAX:
            return ""
        return (
            f"the limit of {self.limit} open files allows only {self.main} connections, which is "
            f"too few for client_connections_max ({clients}); raise the hard limit (LimitNOFILE or "
            f"'ulimit -Hn') to {max(LIMIT_ADVISED, 2 * clients)} or more"
        )
