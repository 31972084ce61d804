"""Where the recipes of this library keep their keys: locks, elections, queues and the rest.

They are ordinary keys that users cannot reach by accident, because they begin with a zero byte:
``00 "lock" 00 {nightly} 00 ...``. The name is in braces, as its own hash tag, so that all its keys
lie in one group. A name that has a tag of its own keeps that: ``lock("{user/7}/edit")`` lies beside
the keys of ``{user/7}``, and a txn can look at both.

The layout is part of the contract with other client libraries.
"""

from kvorum._errors import InvalidRequest
from kvorum._operations import RecipeKey, as_bytes
from kvorum._types import Bytes
from kvorum_proto.wire.tokens import tag_of

NAME_BYTES_MAX = 1024


def recipe_prefix(kind: str, name: Bytes, namespace: bytes = b"") -> RecipeKey:
    """What the keys of a recipe begin with. ``namespace`` is what the name begins with for others.

    >>> recipe_prefix("lock", "nightly"), recipe_prefix("lock", "{user/7}/edit")
    (b'\\x00lock\\x00{nightly}\\x00', b'\\x00lock\\x00{user/7}/edit\\x00')
    """
    encoded = as_bytes(name, "name")
    most = NAME_BYTES_MAX - len(namespace)
    if not 0 < len(encoded) <= most:
        raise InvalidRequest(
            f"the name of a {kind} has {len(encoded)} bytes; it must have 1 to {most}"
        )
    if b"\x00" in encoded or encoded.startswith(b"}"):
        raise InvalidRequest(f"the name {name!r} has a zero byte or begins with a closing brace")
    has_tag = tag_of(encoded) != encoded
    if namespace and b"}" in encoded and not has_tag:  # a node could not tell where it begins
        raise InvalidRequest(f"the name {name!r} has a closing brace; in a namespace it cannot")
    encoded = namespace + encoded
    tagged = encoded if has_tag else b"{%s}" % encoded
    return RecipeKey(b"\x00%s\x00%s\x00" % (kind.encode(), tagged))
