"""The results that describe lock holders, leases and transactions."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Participant:
    """A client that holds a lock, leads an election or is a member of a `Party`.

    Returned by locks, elections and parties; users do not construct it.

    Attributes:
        value: The value that the participant supplied.
        token: Distinguishes participants with the same value; later ones have greater tokens. For a
            lock holder or a leader, this is the fencing token.
    """

    value: bytes
    token: int


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease.

    Returned by `AsyncClient.lease_info`; users do not construct it.

    Attributes:
        id: The id of the lease.
        ttl: The time to live in seconds.
        remaining: The seconds until the lease expires.
        key_count: The number of attached keys.
        keys: The attached keys; empty with `of_key`, and in the result of `AsyncClient.leases`.
    """

    id: int
    ttl: float
    remaining: float
    key_count: int
    keys: tuple[bytes, ...] = ()
    ending: bool = False
    """The lease has expired or was revoked, and its last keys are being deleted."""
    private: bool = False
    """The lease was created by a put with `ttl`, and ends together with its only key."""


@dataclass(frozen=True, slots=True)
class TransactionInfo:
    """A transaction that has not finished in every partition.

    Returned by `AsyncClient.transactions`; users do not construct it.

    Attributes:
        id: The id of the transaction.
        outcome: `"pending"` until the primary has decided.
        age: The age in seconds.
        primary: The group that decides the outcome.
        groups: The groups that hold its locks or have not yet received the outcome.
        locks: The number of locked keys and ranges.
        remaining: The seconds until the transaction is aborted, unless its client commits; 0 once
            the outcome is decided.
    """

    id: str
    outcome: Literal["pending", "committed", "aborted"]
    age: float
    primary: int
    groups: tuple[int, ...]
    locks: int
    remaining: float
