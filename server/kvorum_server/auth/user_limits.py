"""Per-user limits on connections, sessions, leases and watches, and extra capacity for
administrators.
"""

from typing import Final, Literal

ADMIN_RESERVE: Final = 64
"""The number of extra connections that a node accepts from administrators once it is full.

The limits on sessions and on watches each have a reserve of the same size.
"""
ADMIN_SHARE: Final = 16
"""The number of connections that one administrator may reach by using a full node's extra capacity
for administrators.

This keeps one administrator from taking all of that capacity. The same limit applies to sessions
and to watches.
"""

UNPRIVILEGED_CONNECTIONS_MAX: Final = 16
"""The maximum number of connections to one node for a user who is authenticated but has not been
granted any permissions.
"""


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
