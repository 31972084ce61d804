"""Determine which keys a user needs permission on in order to access a key or range.

An ordinary key requires permission on the key itself.

A key of a recipe requires permission on the recipe's name. For example, write permission on the
prefix ``team-a/`` covers the lock ``team-a/nightly``. Such a key has the form
``NUL kind NUL name NUL ...``, where NUL is a zero byte. Clients normally enclose the name in
braces, which are not part of the name.

Any other key that starts with a zero byte requires permission on all keys. So does a range that
starts in one recipe's keys and extends beyond them.
"""

from typing import Final

from kvorum_server.types import TO_THE_END

FIRST_KEY: Final = b"\x01"
"""The smallest key that an application can use. Keys that start with a zero byte are internal."""
EVERYTHING: Final = (FIRST_KEY, TO_THE_END)
LISTED_KINDS: Final = (b"election", b"lock", b"queue", b"read_write_lock", b"semaphore")
"""The kinds of recipe that any user can list. The listing omits the names that it may not read."""


def subject_of(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return the (key, range_end) on which a request for the given range needs permission.

    >>> subject_of(b"a", b"c"), subject_of(b"\\x00lock\\x00{nightly}\\x001", b"")
    ((b'a', b'c'), (b'nightly', b''))
    >>> subject_of(b"\\x00lock\\x00", b"\\x00lock\\x01") == EVERYTHING
    True
    """
    if key >= FIRST_KEY:
        return key, range_end
    kind, name, _ = _parts(key)
    if not kind[:1].isalpha() or not name:  # not the key of a recipe
        return EVERYTHING
    if range_end == TO_THE_END or range_end > recipe_end(key):
        return EVERYTHING
    return _strip_braces(name), b""


def spans_recipes(key: bytes, range_end: bytes) -> bool:
    """Return whether the range contains only recipes of one kind, but of more than one name."""
    is_within_kind = any(
        b"\x00" + kind + b"\x00" <= key < range_end <= b"\x00" + kind + b"\x01"
        for kind in LISTED_KINDS
    )
    return is_within_kind and subject_of(key, range_end) == EVERYTHING


def recipe_end(key: bytes) -> bytes:
    """Return the upper bound of the keys of the recipe that has `key`, or else that of `key` alone.

    >>> recipe_end(b"\\x00queue\\x00{mail}\\x00job"), recipe_end(b"a")
    (b'\\x00queue\\x00{mail}\\x01', b'a\\x00')
    """
    _, name, rest = _parts(key)
    # The zero byte after the name is raised to 1.
    return key[: len(key) - len(rest) - 1] + b"\x01" if name else key + b"\x00"


def _parts(key: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a recipe's key into kind, name and the rest. For any other key, all three are empty."""
    parts = key.split(b"\x00", 3)
    if len(parts) < 4 or parts[0]:
        return b"", b"", b""
    return parts[1], parts[2], parts[3]


def _strip_braces(name: bytes) -> bytes:
    """Return a recipe's name without the braces that the client library has put around it.

    >>> _strip_braces(b"{nightly}"), _strip_braces(b"{user/7}/edit"), _strip_braces(b"{a}x}")
    (b'nightly', b'{user/7}/edit', b'{a}x}')
    """
    # Clients put braces around a name without a tag, to keep the recipe's keys in one partition.
    #
    # `{a}x}` is left unchanged because it is ambiguous: a client produces it from the name `a}x`,
    # and also from the name `{a}x}`.
    if len(name) > 2 and name.startswith(b"{") and name.find(b"}") == len(name) - 1:
        return name[1:-1]
    return name
