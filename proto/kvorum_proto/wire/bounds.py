"""The message of an OUT_OF_BOUNDS error.

Replicas store the message in their state, so a new wording needs a new feature level.
"""

SHOWN_KEY_BYTES = 100


def out_of_bounds(key: bytes, old: int | None, new: int, minimum: int, maximum: int) -> str:
    """Describe a change to the forbidden value `new`. `old` is None if it was not read.

    >>> out_of_bounds(b"stock", 2, -1, 0, 9)
    "cannot change the key 'stock' from 2 to -1: the minimum is 0"
    """
    # Unlike that of a string, the repr of bytes is the same in all Python versions.
    name = repr(key[:SHOWN_KEY_BYTES])[1:] + ("..." if len(key) > SHOWN_KEY_BYTES else "")
    origin = "" if old is None else f" from {old}"
    bound = f"minimum is {minimum}" if new < minimum else f"maximum is {maximum}"
    return f"cannot change the key {name}{origin} to {new}: the {bound}"
