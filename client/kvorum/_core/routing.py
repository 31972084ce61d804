"""Find the groups that store a key, a key range or the keys of a txn.

The nodes send the client a partition table, which maps ranges of tokens (see
`kvorum_proto.wire.tokens`) to groups. That mapping never changes, so the table never becomes stale.
Only the nodes that store a group change, which `directory.py` tracks.
"""

from bisect import bisect_right

from kvorum._errors import InvalidRequest, SeveralPartitions
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import PartitionTable
from kvorum_proto.wire.tokens import TOKENS, TokenRange, tag_of, token_of

CATALOG_GROUP = 0


def share_a_tag(start: bytes, range_end: bytes) -> bool:
    """Return whether all keys in `[start, range_end)` start with the same prefix, and that prefix
    contains a tag.

    >>> share_a_tag(b"user/{42}", b"user/{42~"), share_a_tag(b"user/{42}/a", b"user/{42}/c")
    (True, True)
    >>> share_a_tag(b"user/", b"user0")
    False
    """
    length = 0
    for start_byte, end_byte in zip(start, range_end, strict=False):
        if start_byte != end_byte:
            # If `range_end` is the end of a prefix, all keys share this byte too.
            if end_byte == start_byte + 1 and len(range_end) == length + 1:
                length += 1
            break
        length += 1
    stem = start[:length]
    return tag_of(stem) != stem  # without a tag, `tag_of` returns its argument


def keys_of(txn: wire.Txn) -> set[bytes]:
    """Return all keys that the request `txn` names. For a key range, include only its start key."""
    keys = {compare.key for compare in txn.compares}
    for operation in (*txn.success, *txn.failure):
        kind = operation.WhichOneof("operation")
        if kind == "txn":
            keys |= keys_of(operation.txn)
        elif kind is not None:
            keys.add(getattr(operation, kind).key)
    return keys


def has_wide_range(txn: wire.Txn) -> bool:
    """Return whether `txn` compares, reads or deletes a key range that may span partitions."""
    ranges = [(compare.key, compare.range_end) for compare in txn.compares]
    for operation in (*txn.success, *txn.failure):
        match operation.WhichOneof("operation"):
            case "txn" if has_wide_range(operation.txn):
                return True
            case "range":
                ranges.append((operation.range.key, operation.range.range_end))
            case "delete_range":
                ranges.append((operation.delete_range.key, operation.delete_range.range_end))
            case _:
                continue
    return any(end and not share_a_tag(start, end) for start, end in ranges)


class RoutingTable:
    """An immutable partition table. The constructor raises `InvalidRequest` if the ranges have a
    gap or an overlap."""

    __slots__ = ("_firsts", "_groups", "_single")

    def __init__(self, table: PartitionTable) -> None:
        partitions = sorted(table.partitions, key=lambda partition: partition.token_first)
        expected = 0
        for partition in partitions:
            if partition.token_first != expected or partition.token_last < partition.token_first:
                raise InvalidRequest(
                    f"the cluster's partition table (version {table.version}) has a gap or an "
                    f"overlap at key hash {expected}, which this client does not support; use a "
                    "newer client"
                )
            expected = partition.token_last + 1
        if expected != TOKENS:
            raise InvalidRequest(
                f"the cluster's partition table (version {table.version}) assigns no partition to "
                f"key hashes of {expected} and above; this client does not support such a table, "
                "so use a newer client"
            )
        self._firsts = [partition.token_first for partition in partitions]
        self._groups = [partition.group for partition in partitions]
        self._single = self._groups[0] if len(self._groups) == 1 else 0
        """The group of the only partition, or 0 if there are several."""
        assert CATALOG_GROUP not in self._groups, "the catalog owns no keys"

    @property
    def groups(self) -> tuple[int, ...]:
        """All groups that serve keys, ordered by their hash ranges."""
        return tuple(self._groups)

    def known(self, group: int) -> int:
        """Return `group` as an int. Raise `InvalidRequest` if no partition has that number."""
        if group not in self._groups:
            raise InvalidRequest(
                f"group {group!r} is not a partition of this cluster; 'kvorum ring' lists them"
            )
        # normalizes equal values, such as 1.0, to int
        return self._groups[self._groups.index(group)]

    def tokens_of(self, group: int) -> TokenRange:
        position = self._groups.index(group)
        ends = [*self._firsts[1:], TOKENS]
        return TokenRange(self._firsts[position], ends[position] - 1)

    def group_of(self, key: bytes) -> int:
        if self._single:
            return self._single
        return self._groups[bisect_right(self._firsts, token_of(key)) - 1]

    def groups_of_range(self, start: bytes, range_end: bytes) -> tuple[int, ...]:
        """Return the groups that may hold keys in `[start, range_end)`, ordered by hash range."""
        if self._single or not share_a_tag(start, range_end):
            return self.groups
        return (self.group_of(start),)

    def group_of_txn(self, txn: wire.Txn) -> int:
        """Return the group of all keys of `txn`, or raise `SeveralPartitions`."""
        groups = {self.group_of(key) for key in keys_of(txn)}
        spans_partitions = len(self._groups) > 1 and has_wide_range(txn)
        if len(groups) > 1 or spans_partitions:
            raise SeveralPartitions(
                "the keys of a txn must be in one partition: give them a common hash tag such as "
                "{tag}, or use a cross-partition transaction; a range without a tag spans all "
                "partitions"
            )
        return groups.pop() if groups else self._groups[0]  # any group can run a txn without keys
