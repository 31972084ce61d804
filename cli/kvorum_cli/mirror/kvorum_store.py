"""A `mirror.store.Store` that uses kvorum's client library, and so supports several partitions."""

import asyncio
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import contextmanager, suppress

import kvorum
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import (
    PROGRESS_SECONDS,
    Interrupted,
    Invalid,
    KeyState,
    LeaseMissing,
    LeaseState,
    Rejected,
    Revisions,
    WatchBatch,
    key_in_each_partition,
)

BATCH_EVENTS_MAX = 1000


class KvorumStore:
    """Leaves failover, retries and login to the client library."""

    def __init__(self, side: Side) -> None:
        self._side = side
        self.cluster_id = 0
        self.partitions = 1
        self._partition_keys: list[bytes] = []
        """One arbitrary key in each partition, which directs a lease query to that partition."""
        tls = kvorum.TLS(side.tls.ca, side.tls.certificate, side.tls.key) if side.tls else None
        with self._translating_errors():
            self._client = kvorum.AsyncClient(
                side.endpoints,
                timeout=side.timeout,
                tls=tls,
                user=side.user,
                password=side.password,
                namespace=False,
                tracing=False,
            )

    async def connect(self) -> None:
        with self._translating_errors():
            self.partitions = len(await self._client.partitions())
            status = await self._client.cluster_status()
        self._partition_keys = list(key_in_each_partition(self).values())
        if not status.nodes:
            raise Interrupted(f"no node of the {self._side.name} reported its status; try again")
        # This is the id that the same cluster reports through etcd's API.
        self.cluster_id = int.from_bytes(status.nodes[0].cluster_id[:8], "big")

    async def close(self) -> None:
        await self._client.close()

    async def revisions(self, prefix: bytes) -> Revisions:
        # Unlike current_revision, a watch requires permissions only for the prefix.
        with self._translating_errors():
            async with self._client.watch(prefix=prefix) as watch:
                return _position_of(watch)

    async def count(self, prefix: bytes) -> int:
        with self._translating_errors():
            return await self._client.count(prefix=prefix)

    async def get(self, key: bytes, revision: int = 0) -> KeyState | None:
        with self._translating_errors():
            item = await self._client.get(key, revision=revision)
        return KeyState(item.key, item.value, item.lease, item.mod_revision) if item else None

    async def scan(self, prefix: bytes, revisions: Revisions) -> AsyncGenerator[KeyState]:
        with self._translating_errors():
            async with self._watch(prefix, revisions) as watch:
                async for event in watch.present():
                    yield _entry_of(event)

    async def watch(self, prefix: bytes, after: Revisions) -> AsyncGenerator[WatchBatch]:
        with self._translating_errors():
            async with self._watch(prefix, after) as watch:
                progress_at = time.monotonic()
                while True:
                    entries = []
                    event = await watch.next(timeout=PROGRESS_SECONDS / 2)
                    while event is not None:
                        entries.append(_entry_of(event))
                        is_full = len(entries) == BATCH_EVENTS_MAX
                        event = None if is_full else await watch.next(timeout=0)
                    yield WatchBatch(entries, _position_of(watch))
                    if time.monotonic() > progress_at:
                        progress_at = time.monotonic() + PROGRESS_SECONDS
                        with suppress(TimeoutError):
                            async with asyncio.timeout(PROGRESS_SECONDS):
                                await watch.request_progress()

    async def put(self, entry: KeyState) -> int:
        with self._translating_errors():
            put = await self._client.put(
                entry.key, entry.value or b"", lease=entry.lease or None, holding=self._side.holding
            )
        return put.revision

    async def write_if(self, expected: KeyState, entries: Sequence[KeyState]) -> int:
        with self._translating_errors():
            condition = self._client.value(expected.key) == expected.value
            result = await self._client.txn(
                when=[condition], then=map(_operation_of, entries), holding=self._side.holding
            )
        return result.revision if result.succeeded else 0

    async def lease(self, lease: int, *, with_keys: bool = False) -> LeaseState | None:
        # Query each partition separately. A lease that was granted through etcd's API exists in
        # only one partition, and the private leases of different partitions can have the same id.
        # These queries need no permissions, unlike the one below that lists the keys.
        with self._translating_errors():
            parts = [
                await self._client.lease_info(lease, of_key=key) for key in self._partition_keys
            ]
            ttl = max((part.ttl for part in parts if part and not part.ending), default=0)
            if not ttl:
                return None
            info = await self._client.lease_info(lease) if with_keys else None
        return LeaseState(ttl, info.keys if info else ())

    async def grant(self, lease: int, ttl: float) -> bool:
        with self._translating_errors(), suppress(kvorum.LeaseExists):
            await self._client.grant_lease(ttl, lease=lease)
            return True
        return False

    async def renew(self, lease: int) -> bool:
        with self._translating_errors(), suppress(kvorum.LeaseNotFound):
            await self._client.keep_alive(lease)
            return True
        return False

    def _watch(self, prefix: bytes, after: Revisions) -> kvorum.Watch:
        starts = {group: revision + 1 for group, revision in after.items()}
        return self._client.watch(prefix=prefix, from_revision=starts)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        side = self._side
        try:
            yield
        except kvorum.KvorumError as error:
            line = f"the {side.name} rejected a request: {error}"
            match error:
                case kvorum.Compacted() | kvorum.FutureRevision():
                    raise Interrupted(
                        f"the {side.name} no longer has the revision that the mirror was reading, "
                        "probably because its history was compacted; "
                        "the copy must start again"
                    ) from None
                # Without a cluster id, `connect` has not succeeded, so the address may be wrong.
                case kvorum.Unavailable() | kvorum.DeadlineExceeded() if not self.cluster_id:
                    raise Interrupted(
                        f"the {side.name} is unavailable ({error}); check that it is running, and "
                        f"check {side.tls_options}; if the {side.name} is an etcd cluster, "
                        "give its address as http://HOST:PORT"
                    ) from None
                case (
                    kvorum.Unavailable()
                    | kvorum.DeadlineExceeded()
                    | kvorum.UnknownOutcome()
                    | kvorum.Locked()
                ):
                    raise Interrupted(f"the {side.name} cluster is unavailable ({error})") from None
                case kvorum.Unauthenticated():
                    raise Rejected(
                        f"the {side.name} rejected a request: {error}; authentication failed, so "
                        f"check {side.login_options}, or {side.tls_options}"
                    ) from None
                case kvorum.LeaseNotFound():
                    raise LeaseMissing(line) from None
                case kvorum.LeaseLost():
                    raise Stop(Exit.LOST, line) from None
                case kvorum.InvalidRequest():
                    raise Invalid(line) from None
            raise Rejected(line) from None


def _position_of(watch: kvorum.Watch) -> Revisions:
    # `places` has the next revision of each partition.
    return {group: revision - 1 for group, revision in watch.places.items()}


def _entry_of(event: kvorum.Event) -> KeyState:
    value = None if event.kind == "delete" else event.value
    return KeyState(event.key, value, event.lease, event.revision)


def _operation_of(entry: KeyState) -> kvorum.Operation:
    if entry.value is None:
        return kvorum.Delete(entry.key)
    return kvorum.Put(entry.key, entry.value, lease=entry.lease or None)
