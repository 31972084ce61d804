"""How users share the limits of a node or partition: connections, sessions, leases and watches."""

from typing import Final, Literal

LIMITS_LEVEL: Final = 5
"""The first feature level with per-user session and lease limits.

From this level on, removing a user also deletes the user's sessions and leases.
"""

ADMIN_RESERVE: Final = 64
"""The number of extra connections that a node accepts from administrators once it is full.

The limits on sessions and on watches each have a reserve of the same size.
"""
ADMIN_SHARE: Final = 16
"""An administrator who already has this many connections cannot use the extra connections that are
reserved for administrators. The same rule applies to sessions and to watches.
"""

UNPRIVILEGED_CONNECTIONS_MAX: Final = 16
"""The maximum number of client streams on one node for a user without any permission."""


UNSTORED_SESSION: Final = 1
"""The placeholder session id that a read-only user gets instead of a real session.

A real session id is derived from the index of a Raft log entry, and is always greater than this
value.
"""


def exceeded_limit(
    total: int, total_max: int, own: int, own_max: int, *, is_administrator: bool
) -> Literal["total", "user"] | None:
    """Check whether a user may open one more connection, session or watch. Return "user" if that
    would exceed the per-user limit, "total" if it would exceed the overall limit, or else None.

    `total` is the number that all users have open, and `own` is the number that this user has open.
    `total_max` and `own_max` are the two limits. An `own_max` of 0 means no per-user limit.

    >>> exceeded_limit(9, 10, 3, 3, is_administrator=False)
    'user'
    >>> exceeded_limit(10, 10, 0, 3, is_administrator=False)
    'total'
    >>> exceeded_limit(10, 10, 3, 3, is_administrator=True) is None
    True
    """
    if not is_administrator and 0 < own_max <= own:
        return "user"
    if is_administrator and own < ADMIN_SHARE:
        total_max += ADMIN_RESERVE
    return "total" if total >= total_max else None
