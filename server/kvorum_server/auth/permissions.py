"""The permissions of one user: the union of the grants and capabilities of the user's roles."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Self

from kvorum_proto.command_pb2 import Grant, Role
from kvorum_server.auth.subjects import FIRST_KEY, subject_of
from kvorum_server.types import TO_THE_END

Capability = Literal["members", "backup", "users", "status"]

IMPLY_STATUS = frozenset({"members", "backup"})
"""The capabilities that include ``status``, because using them requires reading the status."""


@dataclass(frozen=True, slots=True)
class Permissions:
    """Key ranges and capabilities, precomputed for a fast check on every request.

    ``reads`` and ``writes`` are the sorted bounds of disjoint ranges. A key is in a range if an odd
    number of bounds is less than or equal to it. If the last range is unbounded, only its start is
    listed.

    >>> grants = [Grant(key=b"a", range_end=b"c", read=True), Grant(key=b"c", read=True)]
    >>> user = Permissions.of([Role(grants=grants, capabilities=["status"])])
    >>> user.may_read(b"b", b"c"), user.may_read(b"c"), user.may_read(b"a", b"d")
    (True, True, False)
    >>> user.may_write(b"a"), user.may("status"), user.may("users")
    (False, True, False)
    """

    reads: tuple[bytes, ...]
    writes: tuple[bytes, ...]
    capabilities: frozenset[str]

    @classmethod
    def of(cls, roles: Iterable[Role]) -> Self:
        roles = tuple(roles)
        grants = [grant for role in roles for grant in role.grants]
        if any("backup" in role.capabilities for role in roles):
            # a backup exposes all keys anyway
            grants.append(Grant(key=FIRST_KEY, range_end=TO_THE_END, read=True))
        capabilities = frozenset(capability for role in roles for capability in role.capabilities)
        return cls(
            _bounds([grant for grant in grants if grant.read]),
            _bounds([grant for grant in grants if grant.write]),
            capabilities | {"status"} if capabilities & IMPLY_STATUS else capabilities,
        )

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether the user may read the key, or all possible keys of the range."""
        return _covers(self.reads, key, range_end)

    def may_write(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether the user may write and delete the key, or all keys of the range."""
        return _covers(self.writes, key, range_end)

    def may(self, capability: Capability) -> bool:
        return capability in self.capabilities

    @property
    def is_administrator(self) -> bool:
        return self.may("users") or self.may("members")

    @property
    def is_empty(self) -> bool:
        return not (self.reads or self.writes or self.capabilities)

    @property
    def needs_session(self) -> bool:
        """Whether the user may send a command that is not idempotent, whose retries only a session
        can deduplicate.
        """
        return bool(self.writes) or self.may("members") or self.may("backup")


def _bounds(grants: Iterable[Grant]) -> tuple[bytes, ...]:
    """Merge the ranges of `grants` into sorted bounds, as ``Permissions`` stores them."""
    bounds: list[bytes] = []
    for start, end in sorted((grant.key, _end_of(grant)) for grant in grants):
        if len(bounds) % 2:  # the last range is unbounded
            break
        if end and end <= start:  # the range is empty
            continue
        if not bounds or start > bounds[-1]:
            bounds += (start, end)
        elif not end or end > bounds[-1]:  # the range extends the previous one
            bounds[-1] = end
        if not end:  # only the start of an unbounded range is listed
            bounds.pop()
    return tuple(bounds)


def _end_of(grant: Grant) -> bytes:
    """Return the exclusive end of the range of `grant`, or empty bytes if it has none."""
    if not grant.range_end:
        return grant.key + b"\x00"
    return b"" if grant.range_end == TO_THE_END else grant.range_end


def _covers(bounds: tuple[bytes, ...], key: bytes, range_end: bytes) -> bool:
    if key < FIRST_KEY:
        key, range_end = subject_of(key, range_end)
    position = bisect_right(bounds, key)
    if not position % 2:
        return False
    # The granted range is unbounded, or the request is for a single key.
    if position == len(bounds) or not range_end:
        return True
    # A requested range that ends before its start is empty, and passes this check.
    return range_end != TO_THE_END and range_end <= bounds[position]
