"""Encode and decode a claim: the user name that a client sends if it has no login token.

A claim is not proof of identity. If auth is enabled, a node accepts the connection only if the
client's certificate names the same user.
"""

PREFIX = "user."
"""Distinguishes a claim from a login token, which never contains a dot."""
NAME_BYTES_MAX = 100
"""Every valid user name is shorter. The limit makes a claim fit in the first line of a stream."""


def claim_of(user: str) -> str:
    return PREFIX + user.encode()[:NAME_BYTES_MAX].hex()


def claimed_user(token: str) -> str | None:
    """Return the user name in `token`, or None if `token` is not a claim.

    >>> claimed_user(claim_of("Zoë B")), claimed_user("AQAA"), claimed_user("user.x")
    ('Zoë B', None, None)
    """
    if not token.startswith(PREFIX):
        return None
    try:
        return bytes.fromhex(token.removeprefix(PREFIX)).decode(errors="replace")
    except ValueError:
        return None
