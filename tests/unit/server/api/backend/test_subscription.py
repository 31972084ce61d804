"""Tests that a subscription delivers each watch event once and in order, even to a slow subscriber.
A subscriber that cannot accept more events is *detached*: delivery pauses until it attaches again.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvorum import AsyncClient, Compacted, KvorumError
from kvorum_proto.command_pb2 import Item
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from kvorum_server.api.backend.subscription import EventBatch, EventEncoder, Subscription
from kvorum_server.api.backend.watch_call import encode_changes
from kvorum_server.node.node import Node
from kvorum_server.transport.remote_caller import RemoteCaller
from tests.kit.cluster import eventually
from tests.kit.local_node import local_node

LARGE_VALUE = b"x" * 200_000


class Reader:
    """A subscriber that accepts only as many event batches as the number in `credit`."""

    def __init__(
        self, node: Node, kv: AsyncClient, first_revision: int, *, is_relayed: bool = False
    ) -> None:
        self.credit = 0
        self.events: list[tuple[int, bytes]] = []
        self.batches: list[EventBatch] = []
        self.error: KvorumError | None = None
        self._is_relayed = is_relayed
        self._is_attached = False
        self.subscription = Subscription(
            self,
            WatchCreate(key=b"k", range_end=b"l", previous=True),
            {1: first_revision},
            encoder=EventEncoder(encode_changes),
            watches=node.core.watches,
            remote=RemoteCaller("127.0.0.1:1"),
            identity=None,
            caller=kv._caller,
        )

    def can_accept(self, size: int) -> bool:
        self._is_attached = self.credit > 0
        return self._is_attached

    def deliver(self, batch: EventBatch) -> None:
        self.credit -= 1
        self.batches.append(batch)
        self.events += [(event.item.mod_revision, event.item.key) for event in batch.events]

    def failed(self, error: KvorumError) -> None:
        self.error = error

    async def read(self, count: int) -> None:
        """Receive events until there are `count` of them or an error occurs. The subscription is
        paused and resumed after every batch.
        """

        async def is_done() -> bool:
            if not self._is_attached:
                self.credit, self._is_attached = 1, True
                if self._is_relayed:
                    self.subscription._start_relay(self.subscription.positions[0])
                else:
                    self.subscription.attach()
            return len(self.events) >= count or self.error is not None

        await eventually(is_done, f"{count} events are delivered")
        self.subscription.detach()
        self._is_attached = False


@contextlib.asynccontextmanager
async def node_and_client(
    directory: Path, **options: Any
) -> AsyncIterator[tuple[Node, AsyncClient]]:
    async with local_node(directory, **options) as node, AsyncClient(node.config.listen) as kv:
        yield node, kv


@pytest.mark.parametrize("is_relayed", [False, True], ids=["local", "relayed"])
async def test_subscriber_detached_within_a_revision_gets_each_event_once(
    tmp_path: Path, is_relayed: bool
) -> None:
    keys = [b"k%d" % number for number in range(10)]
    async with node_and_client(tmp_path) as (node, kv):
        expected = [((await kv.put(key, LARGE_VALUE)).revision, key) for key in keys]
        await kv.delete_range(prefix="k")
        deletion = expected[-1][0] + 1
        expected += [(deletion, key) for key in keys]
        expected.append(((await kv.put("k-last", "")).revision, b"k-last"))
        reader = Reader(node, kv, expected[0][0], is_relayed=is_relayed)
        await reader.read(len(expected))
    assert reader.events == expected
    assert sum(batch.last_revision == deletion for batch in reader.batches) >= 3


@pytest.mark.parametrize("count", range(1, 5))
def test_parts_of_a_split_batch_have_the_encoding_of_their_events(count: int) -> None:
    events = [
        WatchEvent(item=Item(key=b"k" * size, mod_revision=size // 2)) for size in range(2, 7)
    ]
    encoder = EventEncoder(encode_changes)
    head, tail = encoder.split(encoder.batch_of(events), count)
    assert head.encoded == encode_changes(events[:count])
    assert tail.encoded == encode_changes(events[count:])
    assert (head.last_count, tail.last_count) == (2 - count % 2, 1)


async def test_writes_while_detached_are_read_from_the_history(tmp_path: Path) -> None:
    async with node_and_client(tmp_path) as (node, kv):
        first = (await kv.put("k", "")).revision
        reader = Reader(node, kv, first)
        for count in (11, 21, 31):
            await asyncio.gather(*(kv.put("k", "") for _ in range(10)))
            await reader.read(count)
    assert reader.events == [(first + number, b"k") for number in range(31)]


@pytest.mark.parametrize("is_relayed", [False, True], ids=["local", "relayed"])
async def test_subscriber_behind_the_history_fails_as_compacted(
    tmp_path: Path, is_relayed: bool
) -> None:
    async with node_and_client(tmp_path) as (node, kv):
        reader = Reader(node, kv, (await kv.put("k", "")).revision, is_relayed=is_relayed)
        await reader.read(1)
        await kv.put("k", "")
        last = (await kv.put("k", "")).revision
        await kv.compact(last)
        await reader.read(2)
    assert isinstance(reader.error, Compacted)
    assert len(reader.events) == 1
