"""Hash keys to 64-bit integers (tokens), and map tokens to partitions.

Each partition owns a contiguous token range. The partition count is fixed when the cluster is
created, so a key never moves to another partition. Clients route requests with these functions and
groups use them to reject misrouted keys, so their results must never change. Test vectors for
client libraries are in ``docs/reference/wire.md``.
"""

from dataclasses import dataclass
from hashlib import blake2b

TOKENS = 1 << 64


def tag_of(key: bytes) -> bytes:
    """Return the part of `key` that is hashed.

    This is the text between the first ``{`` and the next ``}`` if it is not empty, and otherwise
    the whole key.

    >>> tag_of(b"user/{42}/name"), tag_of(b"plain"), tag_of(b"{}empty"), tag_of(b"a{b{c}d}")
    (b'42', b'plain', b'{}empty', b'b{c')
    """
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    if end <= start + 1:
        return key
    return key[start + 1 : end]


def token_of(key: bytes) -> int:
    """Return the BLAKE2b hash of `tag_of(key)`, as a big-endian 64-bit integer.

    >>> hex(token_of(b"greeting"))
    '0xd8041d017525074d'
    """
    return int.from_bytes(blake2b(tag_of(key), digest_size=8).digest(), "big")


@dataclass(frozen=True, slots=True)
class TokenRange:
    first: int
    last: int

    @classmethod
    def of_partition(cls, number: int, partitions: int) -> TokenRange:
        """Return the range of the zero-based partition `number` of `partitions`.

        All ranges have equal size, except that the last one also gets the remainder.

        >>> [TokenRange.of_partition(number, 3).first >> 60 for number in range(3)]
        [0, 5, 10]
        """
        assert 0 <= number < partitions, f"there is no partition {number} of {partitions}"
        width = TOKENS // partitions
        last = TOKENS - 1 if number == partitions - 1 else (number + 1) * width - 1
        return cls(number * width, last)

    def holds(self, key: bytes) -> bool:
        return self.first <= token_of(key) <= self.last


def partition_of(key: bytes, partitions: int) -> int:
    """Return the zero-based number of the partition that contains `key`.

    >>> [TokenRange.of_partition(partition_of(key, 3), 3).holds(key) for key in (b"a", b"b", b"d")]
    [True, True, True]
    """
    return min(token_of(key) // (TOKENS // partitions), partitions - 1)
