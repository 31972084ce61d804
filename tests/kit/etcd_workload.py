"""A workload that uses etcd's API as Kubernetes does, for the simulator and the chaos tests.

It sends serialized requests through a `Transport`, and records a history for ``etcd_history.py``.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.transport.status import Status
from tests.kit.etcd_history import (
    ALL_WATCHES,
    LONG_TTL_SECONDS,
    REJECTED,
    UNKNOWN,
    Call,
    History,
    check_history,
)
from tests.simulator.checks.checkers import require

EVERYTHING = (b"/registry/", b"/registry0")
KINDS = (b"/registry/events", b"/registry/pods")
KEYS = tuple(b"%s/%d" % (kind, number) for kind in KINDS for number in range(4))
RANGES = (EVERYTHING, *((kind + b"/", kind + b"0") for kind in KINDS), (KEYS[-1], b""))

METHODS = {
    etcd.RangeRequest: ("KV/Range", etcd.RangeResponse),
    etcd.TxnRequest: ("KV/Txn", etcd.TxnResponse),
    etcd.CompactionRequest: ("KV/Compact", etcd.CompactionResponse),
    etcd.LeaseGrantRequest: ("Lease/LeaseGrant", etcd.LeaseGrantResponse),
    etcd.LeaseRevokeRequest: ("Lease/LeaseRevoke", etcd.LeaseRevokeResponse),
    etcd.LeaseKeepAliveRequest: ("Lease/LeaseKeepAlive", etcd.LeaseKeepAliveResponse),
}
REJECTIONS = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space exceeded",
)
INTERRUPTIONS = (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.CANCELLED)

TIMEOUT_SECONDS = 3.0
PROGRESS_SECONDS = 0.05
"""The pause between the progress requests of a stream that is behind."""
FINAL_ATTEMPTS = 30
SHORT_TTL_SECONDS = 2
LEASES_KEPT = 3
JOURNAL = 1
"""The id of a watch that continues the history's complete sequence of events."""


class RpcFailed(Exception):
    """A call ended with an error. A lost connection is UNAVAILABLE."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(f"{status.name}: {message}")
        self.error = message
        if message in REJECTIONS:
            self.error = REJECTED
        elif status in INTERRUPTIONS:
            self.error = UNKNOWN


class Rpc(Protocol):
    """One gRPC call. Its methods raise RpcFailed."""

    async def write(self, message: bytes, *, is_last: bool = False) -> None: ...

    async def read(self) -> bytes: ...


class Transport(Protocol):
    """A connection to one node."""

    def open(self, path: str) -> AbstractAsyncContextManager[Rpc]:
        """Start a call, and cancel it at the end of the block."""

    def process(self) -> str:
        """Return a name of the node that changes when the node restarts."""


class EtcdWorkload:
    """The state that all clients of a run share."""

    def __init__(self, generator: random.Random) -> None:
        self.history = History()
        self._generator = generator
        self._values = itertools.count()
        self._revision = 1
        """The highest revision in any response."""
        self._mod_revisions = dict.fromkeys(KEYS, 0)
        self._leases: list[int] = []

    async def step(self, node: Transport) -> bool:
        """Make a few calls, and return whether the node served all of them."""
        steps = (self._update, self._read, self._list, self._watch, self._lease, self._compact)
        (step,) = self._generator.choices(steps, (8, 4, 3, 4, 2, 1))
        return await _succeeds(step(node))

    async def finish(self, node: Transport) -> None:
        """Fetch the remaining events after all steps have ended, and check the history."""

        async def catch_up() -> None:
            await self._call(node, etcd.RangeRequest(key=EVERYTHING[0], range_end=EVERYTHING[1]))
            await self._follow(node, [self._journal()], updates=0)

        for _ in range(FINAL_ATTEMPTS):
            if await _succeeds(catch_up()):
                break
            await asyncio.sleep(1)
        complete = self.history.complete_revision
        require(complete >= self._revision, f"a watch is stuck at {complete} of {self._revision}")
        check_history(self.history)

    def _chance(self, probability: float) -> bool:
        return self._generator.random() < probability

    def _recent(self, revision: int) -> int:
        return max(1, revision - self._generator.choice((0, 0, 1, 3, 10, 30)))

    # --- Calls ---

    async def _call(self, node: Transport, request: Any) -> Any:
        """Return the response, or None after a definite error, such as a compacted revision."""
        method, response_type = METHODS[type(request)]
        call = Call(request=request, process=node.process(), begin=self.history.tick())
        self.history.calls.append(call)
        try:
            async with (
                asyncio.timeout(TIMEOUT_SECONDS),
                node.open(f"/etcdserverpb.{method}") as rpc,
            ):
                await rpc.write(request.SerializeToString(), is_last=True)
                call.response = response_type.FromString(await rpc.read())
        except RpcFailed as failure:
            call.error = failure.error
            if call.error in (UNKNOWN, REJECTED):
                raise
        finally:
            self._end(call, node)
        return call.response

    def _end(self, call: Call, node: Transport) -> None:
        call.end = self.history.tick()
        if call.process != node.process():
            call.process = ""
        if call.response is not None:
            self._revision = max(self._revision, call.revision)

    # --- Steps ---

    async def _update(self, node: Transport) -> None:
        """Create, replace or delete a key if it is unchanged. Sometimes read it back."""
        key = self._generator.choice(KEYS)
        deletes = bool(self._mod_revisions[key]) and self._chance(0.2)
        if deletes:
            write = {"request_delete_range": {"key": key, "prev_kv": True}}
        else:
            leases = self._leases if key.startswith(KINDS[0]) else []
            lease, value = self._generator.choice([0, *leases]), b"%d" % next(self._values)
            write = {"request_put": {"key": key, "value": value, "lease": lease}}
        read = {"request_range": {"key": key}}
        txn = etcd.TxnRequest(compare=[self._is_unchanged(key)], success=[write], failure=[read])
        response = await self._call(node, txn)
        if response is None:
            return
        if response.succeeded:
            self._mod_revisions[key] = 0 if deletes else response.header.revision
        else:
            items = response.responses[0].response_range.kvs
            self._mod_revisions[key] = items[0].mod_revision if items else 0
        if self._chance(0.3):
            await self._call(node, etcd.RangeRequest(key=key, serializable=True))

    def _is_unchanged(self, key: bytes) -> etcd.Compare:
        return etcd.Compare(key=key, target=etcd.Compare.MOD, mod_revision=self._mod_revisions[key])

    def _range(self) -> etcd.RangeRequest:
        key, end = self._generator.choice(RANGES)
        return etcd.RangeRequest(
            key=key,
            range_end=end,
            limit=self._generator.choice((0, 1, 3)),
            count_only=self._chance(0.2),
            keys_only=self._chance(0.2),
        )

    async def _read(self, node: Transport) -> None:
        """Read a key, a range, or two ranges in a txn."""
        key = self._generator.choice(KEYS)
        if self._chance(0.3):
            success, failure = ([{"request_range": self._range()} for _ in "12"] for _ in "12")
            compare = [self._is_unchanged(key)]
            await self._call(
                node, etcd.TxnRequest(compare=compare, success=success, failure=failure)
            )
            return
        request = etcd.RangeRequest(key=key) if self._chance(0.5) else self._range()
        request.serializable = self._chance(0.4)
        if self._chance(0.3):
            request.revision = self._recent(self._revision + 1)
        await self._call(node, request)

    async def _list(self, node: Transport) -> None:
        """Read a range in pages at one revision, with updates in between."""
        request = self._range()
        request.serializable = self._chance(0.3)
        while (page := await self._call(node, request)) is not None and page.more:
            request = etcd.RangeRequest.FromString(request.SerializeToString())
            request.key = page.kvs[-1].key + b"\0"
            request.revision = request.revision or page.header.revision
            if self._chance(0.3):
                await self._update(node)

    async def _lease(self, node: Transport) -> None:
        if not self._leases or self._chance(0.3):
            ttl = self._generator.choice((SHORT_TTL_SECONDS, LONG_TTL_SECONDS))
            if granted := await self._call(node, etcd.LeaseGrantRequest(TTL=ttl)):
                self._leases = [*self._leases, granted.ID][-LEASES_KEPT:]
        else:
            kind = etcd.LeaseRevokeRequest if self._chance(0.3) else etcd.LeaseKeepAliveRequest
            await self._call(node, kind(ID=self._generator.choice(self._leases)))

    async def _compact(self, node: Transport) -> None:
        """Compact events that the history already has."""
        if revision := self.history.complete_revision:
            await self._call(node, etcd.CompactionRequest(revision=self._recent(revision)))

    # --- Watches ---

    def _journal(self) -> etcd.WatchCreateRequest:
        return etcd.WatchCreateRequest(
            watch_id=JOURNAL,
            key=EVERYTHING[0],
            range_end=EVERYTHING[1],
            start_revision=self.history.complete_revision + 1,
        )

    async def _watch(self, node: Transport) -> None:
        watches = [self._journal()] if self._chance(0.5) else []
        for number in range(self._generator.randint(1, 2)):
            key, end = self._generator.choice(RANGES)
            watch = etcd.WatchCreateRequest(
                watch_id=JOURNAL + 1 + number,
                key=key,
                range_end=end,
                start_revision=0 if self._chance(0.3) else self._recent(self._revision + 1),
                prev_kv=self._chance(0.7),
                progress_notify=self._chance(0.5),
            )
            watches.append(watch)
        await self._follow(node, watches, updates=self._generator.choice((0, 1, 5)))

    async def _follow(
        self, node: Transport, watches: list[etcd.WatchCreateRequest], *, updates: int
    ) -> None:
        """Create `watches` on one stream, make updates, and wait for progress past the updates."""
        progress = etcd.WatchRequest(progress_request={}).SerializeToString()
        async with (
            asyncio.timeout(TIMEOUT_SECONDS),
            node.open("/etcdserverpb.Watch/Watch") as rpc,
            contextlib.aclosing(self._responses(node, rpc, watches)) as responses,
        ):
            for watch in watches:
                await rpc.write(etcd.WatchRequest(create_request=watch).SerializeToString())
                if self._chance(0.3):
                    await rpc.write(progress)
            for _ in range(updates):
                await self._update(node)
            target, created = self._revision, 0
            await rpc.write(progress)
            async for response in responses:
                created += response.created
                if response.watch_id == ALL_WATCHES:
                    if created == len(watches) and response.header.revision >= target:
                        return
                    await asyncio.sleep(PROGRESS_SECONDS)
                    await rpc.write(progress)

    def _responses(
        self, node: Transport, rpc: Rpc, watches: list[etcd.WatchCreateRequest]
    ) -> AsyncIterator[etcd.WatchResponse]:
        """Return an iterator that records the responses. Call this before the first request."""
        history, stream = self.history, []
        process, begin = node.process(), history.tick()
        history.streams.append(stream)

        async def record() -> AsyncIterator[etcd.WatchResponse]:
            has_journal = False
            while True:
                response = etcd.WatchResponse.FromString(await rpc.read())
                stream.append(
                    Call(request=watches, process=process, begin=begin, response=response)
                )
                self._end(stream[-1], node)
                if response.watch_id == JOURNAL and (response.created or response.canceled):
                    has_journal = not response.canceled
                elif has_journal and response.watch_id in (JOURNAL, ALL_WATCHES):
                    events = response.events
                    until = events[-1].kv.mod_revision if events else response.header.revision
                    history.complete_revision = max(history.complete_revision, until)
                yield response

        return record()


async def _succeeds(step: Any) -> bool:
    try:
        await step
    except TimeoutError:
        return False
    except RpcFailed as failure:
        require(failure.error in (UNKNOWN, REJECTED), f"a watch stream failed with {failure}")
        return False
    return True
