"""Where a key belongs: its token, and the tokens of each partition.

Each partition owns an unbroken range of tokens. How many there are is fixed when a cluster is made,
so no key ever changes its partition. Clients send a request where these functions say, and groups
refuse what they say belongs elsewhere, so both must find the same for ever. The vectors that every
client library has to reproduce are in ``docs/operate/partitions.md``.
"""

from dataclasses import dataclass
from hashlib import blake2b

TOKENS = 1 << 64
"""Tokens are numbers below this one."""


def tag_of(key: bytes) -> bytes:
    """The part of a key that decides its place.

    It is what stands between the first ``{`` and the next ``}`` when that is not empty, else the
    whole key: keys that share a tag share a partition, so that one txn can hold them.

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
    """Where a key lies among the tokens.

    It is the BLAKE2b hash of the key's tag, 64 bits, read as a big-endian number.

    >>> hex(token_of(b"greeting"))
    '0xd8041d017525074d'
    """
    return int.from_bytes(blake2b(tag_of(key), digest_size=8).digest(), "big")


@dataclass(frozen=True, slots=True)
class TokenRange:
    """The tokens of one partition, both ends included."""

    first: int
    last: int

    @classmethod
    def of_partition(cls, number: int, partitions: int) -> "TokenRange":
        """The share of a partition, counted from 0. All are equal but for the last, which also has
        what is left over.

        >>> [TokenRange.of_partition(number, 3).first >> 60 for number in range(3)]
        [0, 5, 10]
        """
        assert 0 <= number < partitions, f"there is no partition {number} of {partitions}"
        width = TOKENS // partitions
        last = TOKENS - 1 if number == partitions - 1 else (number + 1) * width - 1
        return cls(number * width, last)

    def holds(self, key: bytes) -> bool:
        """Whether a key belongs here."""
        return self.first <= token_of(key) <= self.last


def partition_of(key: bytes, partitions: int) -> int:
    """The partition whose range holds a key, counted from 0.

    With one partition there is nothing to hash.

    >>> [TokenRange.of_partition(partition_of(key, 3), 3).holds(key) for key in (b"a", b"b", b"d")]
    [True, True, True]
    """
    return min(token_of(key) // (TOKENS // partitions), partitions - 1)
