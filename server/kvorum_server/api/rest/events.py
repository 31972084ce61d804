"""Watches as server-sent events.

An event ID has the form ``PARTITION:REVISION:COUNT``, repeated with commas for each watched
partition. The client has received all earlier revisions, and COUNT events of that revision.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvorum import InvalidRequest
from kvorum_proto.command_pb2 import Item
from kvorum_proto.kv_pb2 import WatchEvent
from kvorum_proto.wire.watch_position import WatchPosition
from kvorum_server.api.backend.subscription import EventBatch
from kvorum_server.api.rest.exchange import RestExchange
from kvorum_server.api.rest.items import encode_deleted, encode_item

TERMINATOR: Final = b"\0"
"""Ends each event in an encoded batch. JSON never contains this byte."""
POSITION: Final = re.compile("([0-9]{1,9}):([1-9][0-9]{0,17}):([0-9]{1,9})")


def parse_event_id(text: str) -> dict[int, tuple[int, int]]:
    """Return the (revision, count) of each partition in an event ID.

    >>> parse_event_id("1:7:2,2:5:0")
    {1: (7, 2), 2: (5, 0)}
    """
    positions = {}
    for part in text.split(","):
        if not (found := POSITION.fullmatch(part)):
            raise InvalidRequest(
                f"the event ID {text[:40]!r} is invalid; send the id of the last received event"
            )
        positions[int(found[1])] = (int(found[2]), int(found[3]))
    return positions


def format_event(kind: str, data: str) -> bytes:
    """Encode a server-sent event of type `kind` with one line of `data`. The blank line that ends
    the event is omitted, so that an ID can be appended.
    """
    return f"event: {kind}\ndata: {data}\n".encode()


def encode_events(events: list[WatchEvent]) -> bytes:
    """Encode the watch `events` as server-sent events without IDs, each followed by TERMINATOR."""
    return b"".join([_encode_change(event.item) + TERMINATOR for event in events])


def _encode_change(item: Item) -> bytes:
    if item.version:  # a deleted key has version 0
        return format_event("put", encode_item(item))
    return format_event("delete", encode_deleted(item))


def encode_existing(items: Iterable[Item]) -> bytes:
    """Encode the `items` that existed before a watch started as ``put`` events without IDs."""
    return b"".join([_encode_change(item) + b"\n" for item in items])


def _id_of(positions: Sequence[WatchPosition]) -> dict[int, tuple[int, int]]:
    return {position.group: (position.revision, position.seen) for position in positions}


class EventOutput:
    """Sends the events of one watch, each with an ID from which a client can resume without missing
    or repeating a change.

    `group_of` is a function that returns the partition of a key.
    """

    def __init__(self, exchange: RestExchange, group_of: Callable[[bytes], int]) -> None:
        self._exchange = exchange
        self._group_of = group_of
        self._sent: dict[int, tuple[int, int]] = {}
        """The (revision, count) of each partition in the last event ID that was sent."""

    def can_send(self, size: int) -> bool:
        return self._exchange.can_send(size)

    async def wait_for_capacity(self, size: int) -> None:
        await self._exchange.wait_for_capacity(size)

    def send(self, batch: EventBatch | None, positions: Sequence[WatchPosition]) -> None:
        """Send the events in `batch`, or a ``progress`` event if `batch` is None. `positions` is
        the progress of the watch in each partition after the whole batch.
        """
        if batch is None:
            self._sent = _id_of(positions)
            self._exchange.post(format_event("progress", "{}") + self._id_line())
            return
        group = self._group_of(batch.events[0].item.key)
        # `positions` is valid only after the last event. Each event's own ID counts on from the
        # previous ID of its partition.
        revision, count = self._sent[group]
        self._sent = _id_of(positions)
        parts = []
        encoded_events = batch.encoded.split(TERMINATOR)[:-1]
        for event, encoded in zip(batch.events, encoded_events, strict=True):
            event_revision: int = event.item.mod_revision
            count = count + 1 if event_revision == revision else 1
            revision = event_revision
            self._sent[group] = (revision, count)
            parts += [encoded, self._id_line()]
        self._exchange.post(b"".join(parts))

    def _id_line(self) -> bytes:
        parts = [f"{group}:{revision}:{count}" for group, (revision, count) in self._sent.items()]
        return f"id: {','.join(parts)}\n\n".encode()
