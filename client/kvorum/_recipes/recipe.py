"""The key layout of locks, queues and other recipes, which all client libraries must follow.

Recipe keys start with a zero byte, so users cannot reach them by accident. For example, the keys of
the lock "nightly" start with `00 "lock" 00 {nightly} 00`, where `00` is a zero byte.

The name becomes the tag, unless the name already contains one. For example,
`lock("{user/7}/edit")` is in the same partition as all other keys with the tag `{user/7}`, so one
txn can use both.
"""

from kvorum._errors import InvalidRequest
from kvorum._operations import RecipeKey, as_bytes
from kvorum._types import Bytes
from kvorum_proto.wire.tokens import tag_of

NAME_BYTES_MAX = 1024


def recipe_prefix(kind: str, name: Bytes, namespace: bytes = b"") -> RecipeKey:
    """Return the key prefix of a recipe. `namespace` is prepended to `name`.

    >>> recipe_prefix("lock", "nightly"), recipe_prefix("lock", "{user/7}/edit")
    (b'\\x00lock\\x00{nightly}\\x00', b'\\x00lock\\x00{user/7}/edit\\x00')
    """
    encoded = as_bytes(name, "name")
    bytes_max = NAME_BYTES_MAX - len(namespace)
    if not 0 < len(encoded) <= bytes_max:
        raise InvalidRequest(
            f"the name of a {kind} has {len(encoded)} bytes; it must have 1 to {bytes_max}"
        )
    if b"\x00" in encoded or encoded.startswith(b"}"):
        raise InvalidRequest(
            f"the name {name!r} must not contain a zero byte or begin with a closing brace"
        )
    has_tag = tag_of(encoded) != encoded
    # To check permissions, a node removes the braces that are added below. It does not recognize
    # them if the name contains a closing brace, so the name would seem to be outside the namespace.
    if namespace and b"}" in encoded and not has_tag:
        raise InvalidRequest(
            f"the name {name!r} has a closing brace, which is not allowed when the client uses a "
            "namespace (a key prefix); remove the brace"
        )
    encoded = namespace + encoded
    tagged = encoded if has_tag else b"{%s}" % encoded
    return RecipeKey(b"\x00%s\x00%s\x00" % (kind.encode(), tagged))


def untagged(tagged: bytes) -> bytes:
    """Remove the braces that `recipe_prefix` puts around a name without a hash tag."""
    return tagged[1:-1] if tag_of(tagged) == tagged[1:-1] else tagged
