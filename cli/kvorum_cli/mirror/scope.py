"""Selects the keys that a mirror copies, and compares them between two clusters."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from kvorum_cli.mirror.store import KeyState, Revisions, Store
from kvorum_cli.views.output import escape

MARKER_PREFIX = b"kvorum-mirror/"
"""Mirrors store their own state under this prefix, which is never copied or compared."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The keys that start with ``prefix``, but not with one of the ``excluded`` prefixes."""

    prefix: bytes = b""
    excluded: tuple[bytes, ...] = ()

    def __contains__(self, key: bytes) -> bool:
        return key.startswith(self.prefix) and not key.startswith((MARKER_PREFIX, *self.excluded))

    async def scan(self, store: Store, revisions: Revisions) -> AsyncGenerator[KeyState]:
        async with aclosing(store.scan(self.prefix, revisions)) as entries:
            async for entry in entries:
                if entry.key in self:
                    yield entry


class Pair(NamedTuple):
    """One key in both clusters. Where it is absent, the value is None."""

    source: KeyState
    destination: KeyState

    @property
    def difference(self) -> str:
        """How the destination differs: "missing", "extra", "value", "lease" or ""."""
        source, destination = self
        if source.value != destination.value:
            if destination.value is None:
                return "missing"
            return "extra" if source.value is None else "value"
        return "" if copied_lease(source.lease) == copied_lease(destination.lease) else "lease"


async def pairs(
    source: AsyncGenerator[KeyState], destination: AsyncGenerator[KeyState]
) -> AsyncIterator[Pair]:
    """Merge two scans that are in key order, and yield a pair for each key in either."""
    async with aclosing(source), aclosing(destination):
        left = await anext(source, None)
        right = await anext(destination, None)
        while left or right:
            key = min(entry.key for entry in (left, right) if entry)
            absent = KeyState(key, None)
            pair = Pair(
                left if left and left.key == key else absent,
                right if right and right.key == key else absent,
            )
            yield pair
            if pair.source is left:
                left = await anext(source, None)
            if pair.destination is right:
                right = await anext(destination, None)


def copied_lease(lease: int) -> int:
    """Return the ID under which a mirror stores a source lease in the destination cluster.

    The id is unchanged unless it is negative, which etcd allows and kvorum does not.

    >>> copied_lease(7), copied_lease(-7), copied_lease(-(2**63))
    (7, 9223372036854775801, 1)
    """
    if lease >= 0:
        return lease
    return max(1, lease + 2**63)  # 0 would mean no lease


def quoted(key: bytes) -> str:
    return f"'{escape(key)}'"
