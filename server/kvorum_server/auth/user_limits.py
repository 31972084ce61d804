"""Per-user limits on connections, sessions and watches, and extra capacity for administrators: the
users with the capability ``users`` or ``members``.
"""

from typing import Final, Literal

ADMIN_RESERVE: Final = 64
"""The extra connections, sessions or watches that administrators get when a limit is reached."""
ADMIN_SHARE: Final = 16
"""An administrator that already has this number of connections, sessions or watches cannot use
ADMIN_RESERVE. One administrator therefore cannot use up the reserve.
"""

UNPRIVILEGED_CONNECTIONS_MAX: Final = 16
"""The limit on connections to one node for an authenticated user without any permissions. It is
lowered to ``user_connections_max`` or a quarter of the node's limit, if either is less.
"""


UNSTORED_SESSION: Final = 1
"""The placeholder session id of a read-only user. A real id is derived from a log index, and is
always greater.
"""


def exceeded_limit(
    total: int, total_max: int, own: int, own_max: int, *, is_administrator: bool
) -> Literal["total", "user"] | None:
    """Return the limit that one more connection, session or watch would exceed, or None.

    `total` counts those of all users, and `own` those of this user. An `own_max` of 0 means no
    per-user limit.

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
