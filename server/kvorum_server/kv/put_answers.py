"""Fast encoding of the results of plain puts.

Encoding such a result with protobuf takes as long as writing the row. A varint stores seven bits
per byte, lowest first, so the results for 128 consecutive revisions differ in only one byte.
"""

from kvorum_proto.command_pb2 import PutResult, Result

BLOCK_BITS = 7
BLOCK = 1 << BLOCK_BITS

LOWEST_BITS = tuple(bytes((BLOCK | bits,)) for bits in range(BLOCK))
"""The possible first bytes of a multi-byte varint."""

HEAD_BYTES = 3
"""Bytes before the varint: the Result's field tag, its length and the inner field tag."""


class PutAnswers:
    """Encodes put results, reusing the bytes of the previous one.

    >>> PutAnswers().encode(300) == Result(put=PutResult(revision=300)).SerializeToString()
    True
    """

    __slots__ = ("_block", "_head", "_tail")

    def __init__(self) -> None:
        self._block = 0
        self._head = self._tail = b""

    def encode(self, revision: int) -> bytes:
        """Return an encoded put Result that contains only `revision`."""
        block = revision >> BLOCK_BITS
        if block != self._block:
            self._block = block
            encoded = _encode(revision)
            self._head, self._tail = encoded[:HEAD_BYTES], encoded[HEAD_BYTES + 1 :]
        if block == 0:
            return _encode(revision)
        return self._head + LOWEST_BITS[revision & (BLOCK - 1)] + self._tail


def _encode(revision: int) -> bytes:
    return Result(put=PutResult(revision=revision)).SerializeToString()
