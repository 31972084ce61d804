"""A test node that records the events delivered to its watches."""

from collections.abc import Iterable, Iterator, Sequence
from random import Random

from kvorum_proto.command_pb2 import Error, Item
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent, WatchEvents
from kvorum_server.config.options import Config
from kvorum_server.events import Effects, Event, WatchesRequested
from kvorum_server.storage.engine import SPACE_BYTES
from kvorum_server.storage.rows import Table
from kvorum_server.types import NodeId
from tests.simulator.world.engine import SimulatedEngine
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, bootstrap_single_node

Received = tuple[bytes, int, int, bytes]
"""Key, revision, version (0 = deleted), value."""


class CountingEngine(SimulatedEngine):
    """An engine that counts the event rows read."""

    event_rows_read = 0

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(start, end, reverse=reverse):
            self.event_rows_read += row[0][SPACE_BYTES] == Table.EVENT
            yield row


class WatchedMachine(Machine):
    """A machine that records watch output by connection and watch ID."""

    def __init__(self, identity: NodeId, config: Config = CONFIG) -> None:
        self.counting_engine = CountingEngine(Random(1))
        super().__init__(identity, config)

    def start(self) -> None:
        self.engine = self.counting_engine
        super().start()
        self.events_by_watch: dict[tuple[int, int], list[WatchEvent]] = {}
        self.ended: dict[tuple[int, int], Error] = {}
        self.progress_notifications: list[tuple[int, int]] = []
        """The progress notifications sent so far, as (connection, revision) pairs."""

    def turn_host(self, events: Sequence[Event]) -> Effects:
        effects = super().turn_host(events)
        for watched in effects.watched:
            connection = watched.connection
            for number, encoded in watched.events:
                assert (connection, number) not in self.ended, "an ended watch must get no events"
                assert encoded, "an event batch must not be empty"
                events_of = self.events_by_watch.setdefault((connection, number), [])
                events_of += WatchEvents.FromString(encoded).events
            self.progress_notifications += (
                (connection, reached) for reached, _ in watched.progress.values()
            )
            for number, error in watched.ended:
                self.ended[connection, number] = error
        return effects

    def finish(self) -> int:
        """Run the replica manager until it is idle, and return the number of calls."""
        turns = 1
        while self.turn().again:
            turns += 1
        return turns

    def watch(
        self,
        number: int,
        key: bytes,
        range_end: bytes = b"",
        *,
        connection: int = 1,
        since: int = 0,
        **options: bool,
    ) -> None:
        """Create a watch in a separate batch of events."""
        created = WatchCreate(
            watch=number, group=GROUP, key=key, range_end=range_end, from_revision=since, **options
        )
        self.turn(WatchesRequested(connection, (created,)))

    def received(self, number: int, connection: int = 1) -> list[Received]:
        """Return the events that a watch received, without previous items."""
        return [summary(event.item) for event in self.events_by_watch.get((connection, number), [])]


def summary(item: Item) -> Received:
    return item.key, item.mod_revision, item.version, item.value


def alone(config: Config = CONFIG) -> WatchedMachine:
    """Return a single-node cluster that leads its groups."""
    return bootstrap_single_node(WatchedMachine(11, config))


def keys(events: Iterable[Received]) -> list[bytes]:
    return [key for key, *_ in events]
