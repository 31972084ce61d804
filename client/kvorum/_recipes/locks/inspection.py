"""List the holders and waiters of locks, semaphores and elections, and break a hold."""

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from operator import itemgetter

from kvorum._core.results import LEASE_REVOKE, TIME
from kvorum._errors import InvalidRequest, LeaseNotFound, PermissionDenied
from kvorum._kv.leases.lease_keeper import wait_for_key_deletion
from kvorum._kv.ranges.cuts import Cut
from kvorum._kv.ranges.scans import RangeScan
from kvorum._kv.ranges.timeline import Timeline
from kvorum._operations import RecipeKey, range_of
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.recipe import untagged
from kvorum._types import Bytes, Duration, Item
from kvorum_proto.command_pb2 import CommandBatch, Query, TimeResult

KINDS = ("election", "lock", "read_write_lock", "semaphore")
AGE_PRECISION_US = 500_000

_KEY = re.compile(
    rb"\x00(?P<kind>\w+)\x00(?P<name>[^\x00]+)\x00((?P<mode>read|write)/)?(?P<token>[0-9a-f]{16})"
)


@dataclass(frozen=True, slots=True)
class LockInfo:
    """A client that holds or waits for a lock, a permit or a leadership.

    Returned by `AsyncClient.locks`; users do not construct it.

    Attributes:
        kind: "lock", "read_write_lock", "semaphore" or "election".
        name: The name, without the client's namespace.
        mode: "read" or "write" for a read-write lock; otherwise empty.
        state: "holding", "leader" or "waiting". All clients of a semaphore except the first are
            "holding or waiting", because the number of permits is not stored.
        owner: The lock's `owner`, or the candidate's value.
        token: The fencing token.
        lease: The id of the client's lease.
        age: The seconds since the client requested the lock, including its wait. None if that is
            unknown.
        is_older: Whether `age` is only a lower bound, because the history has been compacted.
    """

    kind: str
    name: bytes
    mode: str
    state: str
    owner: bytes
    token: int
    lease: int
    age: float | None = None
    is_older: bool = False


def contenders_of(items: Iterable[Item]) -> dict[bytes, LockInfo]:
    """Return a `LockInfo` for each well-formed key, ordered by wait queue and then by arrival."""
    queues: dict[tuple[bytes, bytes], list[tuple[int, str, Item]]] = defaultdict(list)
    for item in items:
        if parts := _KEY.fullmatch(item.key):
            mode = parts["mode"].decode() if parts["mode"] else ""
            queues[parts["kind"], parts["name"]].append((int(parts["token"], 16), mode, item))
    found = {}
    for (kind, tagged), queue in sorted(queues.items()):
        name = untagged(tagged)
        only_readers = True
        for index, (token, mode, item) in enumerate(sorted(queue, key=itemgetter(0))):
            if mode != "read":
                only_readers = False
            if index == 0 or only_readers:
                state = "leader" if kind == b"election" else "holding"
            else:
                state = "holding or waiting" if kind == b"semaphore" else "waiting"
            found[item.key] = LockInfo(
                kind.decode(), name, mode, state, item.value, token, item.lease
            )
    return found


async def _read(
    client: RecipeClient, name: Bytes | None, timeout: Duration | None
) -> dict[bytes, LockInfo]:
    items: list[Item] = []
    for kind in KINDS:
        prefix = b"\x00%s\x00" % kind.encode() if name is None else client.prefix_of(kind, name)
        key, range_end = range_of(None, None, RecipeKey(prefix))
        timeline = await Timeline.of(client.caller, key, range_end, timeout, "locks")
        # No lock spans partitions, and a user who may read only some locks could not find a cut.
        latest = Cut(await timeline.at(0))
        items += [item async for item in RangeScan.of(key, range_end).items(timeline, latest)]
    namespace = client.caller.name_prefix
    return {
        key: replace(info, name=info.name.removeprefix(namespace))
        for key, info in contenders_of(items).items()
        if info.name.startswith(namespace)
    }


async def list_locks(
    client: RecipeClient, name: Bytes | None, timeout: Duration | None
) -> tuple[LockInfo, ...]:
    """Implement `AsyncClient.locks`."""
    found = await _read(client, name, timeout)
    ages = _Ages(client, timeout)
    return tuple([await ages.dated(key, info) for key, info in found.items()])


class _Ages:
    """Finds the age of fencing tokens, which are revisions.

    A time query returns the revision at a given time on the leader's clock, so a binary search over
    time finds when a token was issued. The searches in one group share their queries. Reading the
    history of each key instead would scan all retained changes.
    """

    def __init__(self, client: RecipeClient, timeout: Duration | None) -> None:
        self._caller = client.caller
        self._timeout = timeout
        self._results: dict[tuple[int, int], TimeResult] = {}

    async def dated(self, key: bytes, info: LockInfo) -> LockInfo:
        span = await self._at(key, 1)  # a time before the history returns the history's bounds
        low, high = span.oldest_us, span.now_us
        if not 0 < low <= high:
            return info
        if (await self._at(key, low)).revision > info.token:
            return replace(info, age=(high - low) / 1e6, is_older=True)
        while high - low > AGE_PRECISION_US:
            middle = (low + high) // 2
            result = await self._at(key, middle)
            if result.misdated_revision:  # a wrong clock has made the time ambiguous
                return info
            if result.revision < info.token:
                low = middle
            else:
                high = middle
        return replace(info, age=(span.now_us - high) / 1e6)

    async def _at(self, key: bytes, time_us: int) -> TimeResult:
        caller = self._caller
        group = (await caller.table("locks", self._timeout)).group_of(key)
        if (group, time_us) not in self._results:
            route = caller.dispatcher.route(group)
            query = Query()
            query.time.key, query.time.time_us = key, time_us
            self._results[group, time_us] = await caller.query(route, query, TIME, self._timeout)
        return self._results[group, time_us]


async def break_hold(
    client: RecipeClient, name: Bytes, token: int, timeout: Duration | None
) -> LockInfo | None:
    """Implement `AsyncClient.break_lock`.

    Each acquisition has its own lease, so revoking the lease cannot affect a successor. Deleting
    the key instead would have two drawbacks. The holder's renewals would not reveal the loss. Also,
    the holder's fenced writes to other partitions read-lock the key, which could block the delete.
    """
    found = await _read(client, name, timeout)
    key = next((key for key, info in found.items() if info.token == token), None)
    if key is None:
        return None
    info = found[key]
    caller = client.caller
    if info.state == "waiting":
        raise InvalidRequest(f"token {token} only waits for {name!r}; give the holder's token")
    batch = CommandBatch()
    revoke = batch.submissions.add().lease_revoke
    revoke.lease = info.lease
    revoke.holder = key
    group = (await caller.table("break_lock", timeout)).group_of(key)
    try:
        result = await caller.command(caller.dispatcher.route(group), batch, LEASE_REVOKE, timeout)
    except LeaseNotFound:
        if await client.get(RecipeKey(key), timeout=timeout) is None:
            return None
        # The key still exists, so its lease does too. A node reports the lease of another user as
        # missing.
        raise PermissionDenied(
            f"another user holds {name!r}; break it as that user, or with write access to all keys"
        ) from None
    if result.ending:
        await wait_for_key_deletion(caller, info.lease, [group], caller.seconds(timeout))
    return info
