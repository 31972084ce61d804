"""The state of one lease, and its row."""

from typing import NamedTuple

from kvorum_server.kv.rows import LEASE_ROW, encoded_owner, owner_in


class LeaseState(NamedTuple):
    """One lease. ``deadline`` is in log time."""

    ttl_ms: int
    deadline: int
    is_ending: bool
    is_private: bool
    """A private lease ends with its key."""
    keys: int
    """The number of attached keys. It is not stored in the lease's row."""
    owner: int = 0
    """The user that granted the lease, or else the first that renewed it; 0 if there is none."""
    is_indexed: bool = False
    """Whether the lease is in the ``TtlIndex`` instead of in memory."""


def lease_row(lease: LeaseState) -> bytes:
    row = LEASE_ROW.pack(lease.ttl_ms, lease.deadline, lease.is_ending, lease.is_private)
    return row + encoded_owner(lease.owner)


def lease_in(row: bytes, keys: int, *, is_indexed: bool) -> LeaseState:
    ttl_ms, deadline, is_ending, is_private = LEASE_ROW.unpack_from(row)
    owner = owner_in(row, LEASE_ROW.size)
    return LeaseState(ttl_ms, deadline, is_ending, is_private, keys, owner, is_indexed)
