"""Send the keys of `put_many` and `get_many` in *packs*: txns without conditions.

A pack costs the client and the nodes far less than a request per key. A node rejects a pack as a
whole, for example if one key is locked, forbidden or too large. The client then sends its keys
singly, so that each key has the outcome that it would have had alone.
"""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import nullcontext

from kvorum._core.results import GET, GETS, PUT, PUTS
from kvorum._core.routing import RoutingTable
from kvorum._errors import InvalidRequest, KvorumError, Locked, PermissionDenied
from kvorum._io.caller import Caller, results_of, results_of_queries, steps
from kvorum._io.countdown import Countdown
from kvorum._kv.fences.fenced_write import Command, write_key, write_step
from kvorum._kv.fences.fencing import Fencing
from kvorum._kv.key_dict import KeyDict
from kvorum._operations import as_ttl_ms, top_folder
from kvorum._types import Duration, Item, PutResult
from kvorum_proto.command_pb2 import CommandBatch, Put, Query

type Outcomes[T] = list[T | BaseException]
"""The result or the error of each key."""

PACK_KEYS_MAX = 128
"""The default of the server option `transaction_operations_max`."""
PACK_BYTES_MAX = 256 << 10
LOCK_WAIT_SECONDS_MAX = 0.3
"""How long a pack of puts waits for locked keys. A node holds a read for the same time."""

_REJECTIONS = (InvalidRequest, Locked, PermissionDenied)
"""The errors that prove that a pack had no effect, and that may concern only some of its keys."""


class _PackedCall[T](ABC):
    """One operation for many keys. `timeout` applies to each step."""

    _PACK_KEYS_MIN: int
    """Fewer keys are sent singly, because the fixed cost of a pack would exceed its savings."""

    def __init__(self, caller: Caller, table: RoutingTable, timeout: Duration | None) -> None:
        self._caller = caller
        self._table = table
        self._timeout = caller.seconds(timeout)

    def _kind(self, key: bytes) -> Hashable:
        """Return a value that is equal for the keys that may share a pack."""
        return self._table.group_of(key)

    @abstractmethod
    def _size(self, key: bytes) -> int:
        """Return the bytes that `key` adds to a pack."""

    @abstractmethod
    async def _send_pack(self, keys: list[bytes], countdown: Countdown) -> Sequence[T]:
        """Send `keys` in one txn and return their results, or raise the txn's error."""

    @abstractmethod
    async def _send_singly(self, keys: list[bytes], timeout: float) -> Outcomes[T]:
        """Send a request for each of `keys`, which may be in several partitions."""

    async def step(self, keys: list[bytes]) -> Outcomes[T]:
        """Send the distinct `keys` concurrently, and return their outcomes in order."""
        packs: list[list[bytes]] = []
        singles: list[bytes] = []
        for pack in self._divide(keys):
            if len(pack) >= self._PACK_KEYS_MIN:
                packs.append(pack)
            else:
                singles += pack
        if not packs:
            return await self._single_outcomes(keys, self._timeout)
        # Each pack has a task, so that its keys need not wait for an unavailable partition.
        sends = [*map(self._pack_outcomes, packs), self._single_outcomes(singles, self._timeout)]
        outcomes = itertools.chain(*await asyncio.gather(*sends))
        by_key = dict(zip(itertools.chain(*packs, singles), outcomes, strict=True))
        return [by_key[key] for key in keys]

    def _divide(self, keys: list[bytes]) -> Iterator[list[bytes]]:
        """Yield lists of keys that are of one kind and fit into a pack."""
        by_kind: dict[Hashable, list[bytes]] = defaultdict(list)
        for key in keys:
            by_kind[self._kind(key)].append(key)
        for own in by_kind.values():
            pack: list[bytes] = []
            pack_bytes = 0
            for key in own:
                size = self._size(key)
                if len(pack) == PACK_KEYS_MAX or pack_bytes + size > PACK_BYTES_MAX:
                    yield pack
                    pack, pack_bytes = [], 0
                pack.append(key)
                pack_bytes += size
            yield pack

    async def _pack_outcomes(self, keys: list[bytes]) -> Outcomes[T]:
        try:
            with self._caller.countdown(self._timeout) as countdown:
                try:
                    return list(await self._send_pack(keys, countdown))
                except _REJECTIONS:
                    timeout = countdown.remaining
        except KvorumError as error:
            return [error] * len(keys)
        return await self._single_outcomes(keys, timeout)

    async def _single_outcomes(self, keys: list[bytes], timeout: float) -> Outcomes[T]:
        try:
            self._caller.dispatcher.pending.check_capacity(len(keys))
            return await self._send_singly(keys, timeout)
        except KvorumError as error:  # the client is closed or overloaded, and has sent nothing
            return [error] * len(keys)


class PackedPuts(_PackedCall[PutResult]):
    """Stores `values`. The keys in `ttls` expire."""

    _PACK_KEYS_MIN = 16

    def __init__(
        self,
        caller: Caller,
        table: RoutingTable,
        timeout: Duration | None,
        fencing: Fencing | None,
        values: Mapping[bytes, bytes],
        ttls: Mapping[bytes, Duration],
    ) -> None:
        super().__init__(caller, table, timeout)
        self._fencing = fencing
        self._values = values
        self._ttls_ms = {key: as_ttl_ms(ttl) for key, ttl in ttls.items()}

    async def results(self) -> KeyDict[PutResult]:
        """Store all values, with the steps and errors of `write_each`."""
        results: KeyDict[PutResult] = KeyDict()
        for keys in steps(list(self._values)):
            outcomes = await self.step(keys)
            step_results = results_of("put", outcomes, has_written=bool(results))
            results.update(zip(keys, step_results, strict=True))
        return results

    async def step(self, keys: list[bytes]) -> Outcomes[PutResult]:
        with nullcontext() if self._fencing is None else self._fencing.before_release():
            return await super().step(keys)

    def _kind(self, key: bytes) -> Hashable:
        # The history lists and undoes a load by folder, and cannot split a revision.
        return self._table.group_of(key), top_folder(key)

    def _size(self, key: bytes) -> int:
        return len(key) + len(self._values[key])

    async def _send_pack(self, keys: list[bytes], countdown: Countdown) -> list[PutResult]:
        caller = self._caller
        clock = asyncio.get_running_loop().time
        # Most of the timeout is left for the keys that are not locked.
        split_at = clock() + min(LOCK_WAIT_SECONDS_MAX, self._timeout / 4)
        conflicts = 0
        while True:
            batch, timeout = self._txn_of(keys), countdown.remaining
            try:
                return await write_key(caller, keys[0], batch, PUTS, self._fencing, timeout)
            except Locked:
                # The pack is now in the leader's lock queue. Unless it is retried, its entry there
                # delays the transactions on all its keys until that entry expires.
                if clock() >= split_at:
                    raise
            conflicts += 1
            await caller.back_off(conflicts, split_at - clock())

    async def _send_singly(self, keys: list[bytes], timeout: float) -> Outcomes[PutResult]:
        commands = [self._command_of(key) for key in keys]
        return await write_step(self._caller, self._table, commands, PUT, self._fencing, timeout)

    def _txn_of(self, keys: list[bytes]) -> CommandBatch:
        batch = CommandBatch()
        operations = batch.submissions.add().txn.success
        for key in keys:
            self._fill(operations.add().put, key)
        return batch

    def _command_of(self, key: bytes) -> Command:
        batch = CommandBatch()
        self._fill(batch.submissions.add().put, key)
        return self._table.group_of(key), batch

    def _fill(self, put: Put, key: bytes) -> None:
        put.key, put.value = key, self._values[key]
        if key in self._ttls_ms:
            put.ttl_ms = self._ttls_ms[key]


class PackedGets(_PackedCall[Item | None]):
    """Reads keys with the consistency of the query `template`."""

    _PACK_KEYS_MIN = 64

    def __init__(
        self, caller: Caller, table: RoutingTable, timeout: Duration | None, template: Query
    ) -> None:
        super().__init__(caller, table, timeout)
        self._template = template
        self._is_stale = template.consistency == Query.STALE

    async def results(self, all_keys: list[bytes]) -> KeyDict[Item | None]:
        """Read the distinct `all_keys`, with the steps and errors of `Caller.finish_each`."""
        results: KeyDict[Item | None] = KeyDict()
        for keys in steps(all_keys):
            results.update(zip(keys, results_of_queries(await self.step(keys)), strict=True))
        return results

    def _size(self, key: bytes) -> int:
        return len(key)

    async def _send_pack(self, keys: list[bytes], countdown: Countdown) -> list[Item | None]:
        query = self._new_query()
        operations = query.txn.success
        for key in keys:
            operations.add().range.key = key
        route = self._caller.route(self._table, keys[0], stale=self._is_stale)
        return await self._caller.query(route, query, GETS, countdown.remaining)

    async def _send_singly(self, keys: list[bytes], timeout: float) -> Outcomes[Item | None]:
        calls = []
        for key in keys:
            query = self._new_query()
            query.get.key = key
            route = self._caller.route(self._table, key, stale=self._is_stale)
            calls.append(self._caller.start_query(route, query, GET, timeout))
        return await self._caller.outcomes(calls)

    def _new_query(self) -> Query:
        query = Query()
        query.CopyFrom(self._template)
        return query
