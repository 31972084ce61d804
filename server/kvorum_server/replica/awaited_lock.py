"""The ``AwaitTurn`` queries of one lock, semaphore or election.

No key can appear ahead of an existing one. Any state with the contender's key and too few keys
ahead therefore proves that its turn has come, so that response needs no read index. An absent key
proves nothing, because a new leader may not have applied its creation yet.

A check reads only the holders' keys, so its cost does not depend on the number of waiters.
"""

from bisect import bisect_left, insort
from typing import Final, NamedTuple

from kvorum_proto.command_pb2 import AwaitTurnResult, Query, Result
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.turns import token_of
from kvorum_server.replica.awaited import Awaited, Checked, Waiter

NOTICE_MS: Final = 100
"""Most waits for a busy lock end earlier, and then cost no notification."""
HAS_TURN: Final = Result(await_turn=AwaitTurnResult(has_turn=True)).SerializeToString()


class Rule(NamedTuple):
    """The fields of ``AwaitTurn`` that many waiters share."""

    behind: tuple[bytes, ...]
    capacity: int


class AwaitedLock(Awaited):
    __slots__ = ("_by_key", "_floors", "_is_stale", "_lines", "_places", "_suspects")

    def __init__(self, stem: bytes) -> None:
        super().__init__(stem, HAS_TURN, NOTICE_MS)
        self._lines: dict[Rule, list[tuple[bytes, int, Waiter]]] = {}
        """The waiters with each rule, sorted by their token and their serial number."""
        self._places: dict[Waiter, tuple[bytes, Rule]] = {}
        self._by_key: dict[bytes, list[Waiter]] = {}
        self._suspects: dict[bytes, None] = {}
        """The waiters' keys that may be absent."""
        self._floors: dict[bytes, bytes] = {}
        self._is_stale = False
        """Whether the turn of a line's first waiter may have come since the last check."""

    def add(self, waiter: Waiter, query: Query) -> bool:
        wanted = query.await_turn
        key: bytes = wanted.contender
        rule = Rule(tuple(wanted.behind), wanted.capacity)
        line = self._lines.setdefault(rule, [])
        insort(line, (token_of(key), waiter.serial, waiter))
        self._is_stale |= line[0][2] is waiter
        self._places[waiter] = key, rule
        self._by_key.setdefault(key, []).append(waiter)
        self._suspects[key] = None
        return True

    def remove(self, waiter: Waiter) -> None:
        key, rule = self._places.pop(waiter)
        line = self._lines[rule]
        del line[bisect_left(line, (token_of(key), waiter.serial, waiter))]
        if not line:
            del self._lines[rule]
        self._by_key[key].remove(waiter)
        if not self._by_key[key]:
            del self._by_key[key]

    def note(self, key: bytes, is_deleted: bool) -> bool:
        if is_deleted:
            self._is_stale = True
            if key in self._by_key:
                self._suspects[key] = None
        return is_deleted

    def check(self, partition: KvMachine, now: int, wall_ms: int) -> Checked:
        turns = partition.turns
        doubtful: dict[Waiter, None] = {}
        for key in self._suspects:
            if not turns.exists(key):
                doubtful |= dict.fromkeys(self._by_key.get(key, []))
        ready = []
        for rule, line in self._lines.items() if self._is_stale else ():
            last = turns.last_admitted(rule.behind, rule.capacity, self._floors)
            for token, _, waiter in line:
                if token > last:
                    break
                if turns.exists(self._places[waiter][0]):
                    ready.append(waiter)
                else:
                    doubtful[waiter] = None
        self._suspects, self._is_stale = {}, False
        return Checked(ready, list(doubtful))
