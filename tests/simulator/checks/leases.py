"""The lease operations and outcomes that histories record, and the leases of a ``ModelState``.

The model tracks the keys of each lease but has no clock. An ``Expire`` lists the leases to end, and
``lease_clock.py`` decides which those are.

Clients choose lease IDs up to ``CHOSEN_MAX``. A put with a TTL creates a *private* lease. The group
assigns its ID, so the model identifies it by its key.
"""

from dataclasses import dataclass

CHOSEN_MAX = 1023
"""The highest lease ID that a client may choose. IDs assigned by the group are larger."""

PRIVATE = 1 << 62
"""A placeholder for the ID of any private lease, which a put with a TTL creates."""

LeaseName = int | bytes
"""Identifies a lease in the model.

A lease that a client granted is identified by its ID. A lease that a put with a TTL created is
identified by the key of that put.
"""

# --- Operations ---


@dataclass(frozen=True, slots=True)
class Grant:
    lease: int
    ttl_ms: int


@dataclass(frozen=True, slots=True)
class KeepAlive:
    leases: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Revoke:
    """Revokes a lease and deletes its first `limit` keys, or all if that is 0."""

    lease: int
    limit: int


@dataclass(frozen=True, slots=True)
class Expire:
    """Ends the listed `leases` in order and deletes their keys. Only leaders propose it.

    The command deletes at most `limit` keys in total. Once it has deleted any key, it stops at the
    first lease whose keys would exceed that limit.
    """

    leases: tuple[LeaseName, ...]
    limit: int


# --- Outcomes ---


@dataclass(frozen=True, slots=True)
class Granted:
    lease: int
    ttl_ms: int


@dataclass(frozen=True, slots=True)
class Renewed:
    """The remaining TTL of each lease, or 0 if the lease does not exist."""

    ttls_ms: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Revoked:
    revision: int
    count: int
    is_ending: bool


@dataclass(frozen=True, slots=True)
class Expired:
    """The outcome of ``Expire``, which no client receives."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A lease that a client has granted."""

    identity: int
    ttl_ms: int
    is_ending: bool = False
