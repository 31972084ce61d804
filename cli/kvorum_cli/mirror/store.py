"""The operations that a mirror needs from a cluster, whether it is etcd or kvorum."""

import itertools
from collections.abc import AsyncGenerator, Sequence
from typing import NamedTuple, Protocol

from kvorum_cli.exits import Exit, Stop
from kvorum_proto.wire.tokens import partition_of

type Revisions = dict[int, int]
"""A revision for each partition. Partitions are numbered from 1, and etcd has only one."""

PROGRESS_SECONDS = 0.5
"""How often a watch asks the server for a progress notification."""


class KeyState(NamedTuple):
    """A key as of ``revision``. ``value`` is None if the key is deleted."""

    key: bytes
    value: bytes | None
    lease: int = 0
    revision: int = 0

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value or b"")


class WatchBatch(NamedTuple):
    """Consecutive watch events, and the revisions that the watch has reached after them."""

    entries: list[KeyState]
    position: Revisions


class LeaseState(NamedTuple):
    """The TTL in seconds with which a lease was granted, and the keys that are attached to it."""

    ttl: float
    keys: Sequence[bytes]


class Interrupted(Stop):
    """A temporary failure: a cluster is unavailable, or has compacted a revision being read."""

    def __init__(self, line: str) -> None:
        super().__init__(Exit.UNAVAILABLE, line)


class Rejected(Stop):
    """A cluster has rejected a request, and would reject it again."""

    def __init__(self, line: str) -> None:
        super().__init__(Exit.REFUSED, line)


class Invalid(Rejected):
    """A request exceeds a limit of the cluster, or contains a key that the cluster forbids."""


class LeaseMissing(Rejected):
    """A request refers to a lease that does not exist or that belongs to another user."""


class Store(Protocol):
    """A connection to one cluster. Methods raise `Interrupted` or `Rejected` if they fail."""

    cluster_id: int
    partitions: int

    async def connect(self) -> None:
        """Contact the cluster, and set ``cluster_id`` and ``partitions``."""
        ...

    async def close(self) -> None: ...

    async def revisions(self, prefix: bytes) -> Revisions:
        """Return the current revision of each partition that can hold keys with `prefix`."""
        ...

    async def count(self, prefix: bytes) -> int:
        """Return the current number of keys with `prefix`."""
        ...

    async def get(self, key: bytes, revision: int = 0) -> KeyState | None:
        """Return `key` as of `revision` (0 = now), or None if it does not exist."""
        ...

    def scan(self, prefix: bytes, revisions: Revisions) -> AsyncGenerator[KeyState]:
        """Yield the keys with `prefix` as of `revisions`, in key order."""
        ...

    def watch(self, prefix: bytes, after: Revisions) -> AsyncGenerator[WatchBatch]:
        """Yield the changes of the keys with `prefix` that are newer than `after`."""
        ...

    async def put(self, entry: KeyState) -> int:
        """Write one key unconditionally, and return the revision of the write."""
        ...

    async def write_if(self, expected: KeyState, entries: Sequence[KeyState]) -> int:
        """Put or delete `entries` atomically if the key ``expected.key`` has the value
        ``expected.value``.

        Return the revision of the write, or 0 if the value differs. A retry of a write that was
        applied may return 0.
        """
        ...

    async def lease(self, lease: int, *, with_keys: bool = False) -> LeaseState | None:
        """Return the state of `lease`, or None if it has ended. Only `with_keys` fills ``keys``."""
        ...

    async def grant(self, lease: int, ttl: float) -> bool:
        """Create a lease with the id `lease`. Return False if that id is already in use."""
        ...

    async def renew(self, lease: int) -> bool:
        """Restart the TTL of `lease`. Return False if the lease has ended."""
        ...


def partition_in(store: Store, key: bytes) -> int:
    return partition_of(key, store.partitions) + 1 if store.partitions > 1 else 1


def key_in_each_partition(store: Store, start: bytes = b"", end: bytes = b"") -> dict[int, bytes]:
    """Return a key of the form ``start{TAG}end`` for each partition of `store`."""
    keys: dict[int, bytes] = {}
    tags = itertools.count()
    while len(keys) < store.partitions:
        key = b"%b{%d}%b" % (start, next(tags), end)
        keys.setdefault(partition_in(store, key), key)
    return keys
