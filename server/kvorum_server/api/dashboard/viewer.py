"""Describes the permissions of the dashboard's user, so that the page offers only what is allowed.

Nothing here enforces a permission. Every read and write is still authorized as usual.
"""

from base64 import b64encode
from itertools import zip_longest

from kvorum_server.api.backend.sdk import range_of
from kvorum_server.api.dashboard.overview import Json
from kvorum_server.auth.permissions import Permissions
from kvorum_server.auth.tokens import Identity
from kvorum_server.types import TO_THE_END

Range = tuple[bytes, bytes | None]
"""The first key and the exclusive end, which is None if the range is unbounded."""


def describe_viewer(identity: Identity | None, permissions: Permissions) -> Json:
    """Return the user, and the bounds of the readable and writable ranges as in `Permissions`."""
    return {
        "user": identity.name if identity else "",
        # The number distinguishes a deleted user from a new one of the same name.
        "number": str(identity.number) if identity else "",
        "status": permissions.may("status"),
        "reads_base64": [b64encode(bound).decode() for bound in permissions.reads],
        "writes_base64": [b64encode(bound).decode() for bound in permissions.writes],
    }


def readable_ranges(permissions: Permissions, prefix: bytes) -> list[Range]:
    """Return the readable parts of `prefix`, in key order.

    If there are none, return the whole prefix, so that its read is rejected with the usual error.

    >>> user = Permissions((b"a/x", b"a/y", b"a/z"), (), frozenset())
    >>> readable_ranges(user, b"a/")
    [(b'a/x', b'a/y'), (b'a/z', b'a0')]
    """
    first, range_end = range_of(None, None, prefix)
    last = None if range_end == TO_THE_END else range_end
    ranges: list[Range] = []
    for low, high in zip_longest(permissions.reads[::2], permissions.reads[1::2]):
        start, end = max(first, low), min(filter(None, (last, high)), default=None)
        if end is None or start < end:
            ranges.append((start, end))
    return ranges or [(first, last)]
