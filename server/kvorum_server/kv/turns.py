"""Decides which contenders of a lock, semaphore or election may hold it (see ``AwaitTurn``)."""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from kvorum_proto.command_pb2 import AwaitTurn, AwaitTurnResult
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.state_machine import SEQUENTIAL_DIGITS

AFTER_TOKENS: Final = b"g"
"""Sorts after the hexadecimal digits of every token."""


class Turns:
    __slots__ = ("_versions",)

    def __init__(self, versions: Versions) -> None:
        self._versions = versions

    def exists(self, key: bytes) -> bool:
        return self._versions.head(key) is not None

    def last_admitted(
        self, behind: Sequence[bytes], capacity: int, floors: dict[bytes, bytes]
    ) -> bytes:
        """Return the highest token that fewer than `capacity` keys under `behind` precede.

        `floors` has the first key of each prefix at the previous call, and is updated. A scan from
        the prefix would step over the rows of all former holders.
        """
        tokens: list[bytes] = []
        for prefix in behind:
            start = floors.get(prefix, prefix)
            rows = self._versions.scan(start, prefix + AFTER_TOKENS, values=False)
            keys = [key for key, _ in islice(rows, capacity)]
            if keys:
                floors[prefix] = keys[0]
            tokens += [key[len(prefix) :] for key in keys]
        return sorted(tokens)[capacity - 1] if len(tokens) >= capacity else AFTER_TOKENS

    def check(self, query: AwaitTurn, result: AwaitTurnResult) -> None:
        """Answer `query` without waiting."""
        if not self.exists(query.contender):
            result.is_gone = True
            return
        last = self.last_admitted(query.behind[:], query.capacity, {})
        result.has_turn = token_of(query.contender) <= last


def token_of(key: bytes) -> bytes:
    return key[-SEQUENTIAL_DIGITS:]
