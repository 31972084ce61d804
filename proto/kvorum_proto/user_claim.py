"""Encode and decode a claim: the user name that a client sends if it has no login token.

A claim is not proof of identity. If auth is enabled, a node accepts the connection only if the
client's certificate names the same user.
"""

PREFIX = "user."
"""The prefix that distinguishes an encoded user name from a login token.

No login token starts with "user.", because tokens never contain a dot.
"""
NAME_BYTES_MAX = 100
"""The maximum number of bytes of a user name that a client sends in place of a login token.

Every valid user name is shorter. The limit ensures that the name fits in the line of text with
which a client opens a connection.
"""


def claim_of(user: str) -> str:
    """Encode a user name as the string that a client sends while it has no login token.

    The string is not proof of identity. If auth is enabled, the node checks that the client's
    certificate names the same user.
    """
    return PREFIX + user.encode()[:NAME_BYTES_MAX].hex()


def claimed_user(token: str) -> str | None:
    """Return the user name encoded in `token`, or None if `token` does not encode one. A client
    that has no login token sends its encoded user name instead.

    >>> claimed_user(claim_of("Zoë B")), claimed_user("AQAA"), claimed_user("user.x")
    ('Zoë B', None, None)
    """
    if not token.startswith(PREFIX):
        return None
    try:
        return bytes.fromhex(token.removeprefix(PREFIX)).decode(errors="replace")
    except ValueError:
        return None
