"""A scenario of watches and views, which must receive every event once and in order.

All client processes write the same few keys, possibly in several partitions. Some watch while they
write and must receive their own writes. A *watch log* records the events that one watch has
received from one partition, and the revision that it has reached. Any process may later resume the
watch from that revision. Other processes open a *view*, a local cache of the keys that a watch
keeps up to date. At the end, watch logs and views are compared with the committed Raft logs.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from kvorum._client import AsyncClient
from kvorum._core.results import item_of
from kvorum._core.routing import RoutingTable
from kvorum._errors import Compacted
from kvorum._operations import Put
from kvorum._types import Event, Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.checks.final_checks import replay_all
from tests.simulator.checks.watch_delivery import check_watch_delivery
from tests.simulator.clients.process import Process
from tests.simulator.clients.watcher import WatchLog
from tests.simulator.scenarios.run import ScenarioRun

PREFIX, PREFIX_END = "watched/", "watched0"
WRITES_MAX = 10
PAUSE_SECONDS_MAX = 0.2
PAIRS = tuple((f"{PREFIX}{{{letter}}}/one", f"{PREFIX}{{{letter}}}/other") for letter in "abc")
"""Pairs of keys in the same partition, so that one txn can change both."""
KEYS = tuple(key for pair in PAIRS for key in pair)

WatchLogs = dict[GroupId, WatchLog]
"""The events that one watch received, by partition."""


@dataclass(frozen=True, slots=True)
class ViewSnapshot:
    """The items of one partition in a view, and the revision that the view had reached."""

    group: GroupId
    revision: int
    items: dict[bytes, Item]


class Watching:
    """A scenario in which clients write and watch the same keys, and must miss no event."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._cluster = run.setup.cluster
        self._watch_logs: list[WatchLogs] = []
        self._idle_watches: list[WatchLogs] = []
        """The watch logs that are not in use, which any process may resume."""
        self._snapshots: list[ViewSnapshot] = []

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Write, watch or open a view."""
        table = await kv._caller.table("act", None)
        match self._generator.randrange(5):
            case 0 | 1:
                await self._write(kv, process)
            case 2 | 3:
                await self._watch(kv, process, table)
            case _:
                await self._view(kv, process, table)

    async def _write(self, kv: AsyncClient, process: Process) -> None:
        """Change one key, or two keys atomically."""
        key, other = self._generator.choice(PAIRS)
        match self._generator.randrange(3):
            case 0:
                await kv.delete(key)
            case 1:
                await kv.txn(then=[Put(key, process.name), Put(other, "both")])
            case _:
                await kv.put(key, process.name)

    async def _watch(self, kv: AsyncClient, process: Process, table: RoutingTable) -> None:
        """Start or resume a watch, put a few keys, and record events until each put has arrived."""
        watch_logs = self._take_watch_logs()
        wanted = watch_logs[table.groups[0]].wanted
        since = {group: watch_log.since for group, watch_log in watch_logs.items()}
        watch = kv.watch(
            prefix=PREFIX,
            from_revision=since if all(since.values()) else 0,
            previous=wanted.previous,
            only="put" if wanted.without_deletes else None,
        )
        try:
            async with watch:
                for group, position in watch.places.items():
                    watch_logs[group].begin = watch_logs[group].begin or position
                for _ in range(self._generator.randrange(1, WRITES_MAX)):
                    key = self._generator.choice(KEYS).encode()
                    written = await kv.put(key, process.name)
                    async for event in watch:
                        watch_logs[table.group_of(event.key)].events.append(message_of(event))
                        if event.key == key and event.revision >= written.revision:
                            break
                    await asyncio.sleep(self._generator.random() * PAUSE_SECONDS_MAX)
        except Compacted:
            for watch_log in watch_logs.values():
                watch_log.is_over = True
        finally:
            for group, position in watch.places.items():
                watch_logs[group].since = max(watch_logs[group].since, position)
            if not watch_logs[table.groups[0]].is_over:
                self._idle_watches.append(watch_logs)

    def _take_watch_logs(self) -> WatchLogs:
        """Return a ``WatchLog`` per partition, in which a watch records the events it receives.

        At random, these are new logs or the logs of a stopped watch that the caller should resume.
        """
        if self._idle_watches and self._generator.random() < 0.7:
            watch_logs = self._idle_watches.pop(self._generator.randrange(len(self._idle_watches)))
            for watch_log in watch_logs.values():
                # The resumed watch delivers all events from revision `since` again.
                watch_log.events = [
                    one for one in watch_log.events if one.item.mod_revision < watch_log.since
                ]
            return watch_logs
        wanted = WatchCreate(
            key=PREFIX.encode(),
            range_end=PREFIX_END.encode(),
            previous=self._generator.random() < 0.5,
            without_deletes=self._generator.random() < 0.3,
        )
        begin = self._generator.choice((0, 0, 1))
        watch_logs = {
            group: WatchLog(wanted, begin, since=begin) for group in self._cluster.key_groups
        }
        self._watch_logs.append(watch_logs)
        return watch_logs

    async def _view(self, kv: AsyncClient, process: Process, table: RoutingTable) -> None:
        """Open a view, wait until it shows this task's write, and record its contents."""
        async with kv.view(prefix=PREFIX) as view:
            key = self._generator.choice(KEYS).encode()
            written = await kv.put(key, process.name)
            await view.wait_for()
            places = view._watch.places
            position = places[table.group_of(key)]
            require(
                position > written.revision,
                f"{view} is at {position} but does not contain {written}",
            )
            for group, position in places.items():
                items = {key: item for key, item in view.items() if table.group_of(key) == group}
                self._snapshots.append(ViewSnapshot(group, position - 1, items))

    async def check(self, kv: AsyncClient) -> None:
        """Check the watch logs and views against the committed logs."""
        for group in self._cluster.key_groups:
            replayed = replay_all(self._cluster, group)
            received = [watch_logs[group] for watch_logs in self._watch_logs]
            check_watch_delivery(received, replayed.events, replayed.model.compacted_revision)
            for shown in self._snapshots:
                if shown.group == group:
                    check_view_snapshot(shown, replayed.events)


def check_view_snapshot(shown: ViewSnapshot, happened: Sequence[WatchEvent]) -> None:
    """Raise Violation unless the view matches the state at its revision or a later one."""
    present: dict[bytes, Item] = {}
    for event in happened:
        if event.item.mod_revision > shown.revision and shown.items == present:
            return
        if not event.item.key.startswith(PREFIX.encode()):
            continue
        if event.item.version:
            present[event.item.key] = item_of(event.item)
        else:
            del present[event.item.key]
    require(
        shown.items == present,
        f"the view shows {shown.items}, which matches no state since revision {shown.revision}",
    )


def message_of(event: Event) -> WatchEvent:
    """Convert a library event to its wire message."""
    received = WatchEvent(
        item=wire.Item(
            key=event.key,
            value=event.value,
            create_revision=event.create_revision,
            mod_revision=event.revision,
            version=event.version,
            lease=event.lease,
        ),
        expired=event.expired,
    )
    if event.previous is not None:
        received.previous.CopyFrom(
            wire.Item(
                key=event.previous.key,
                value=event.previous.value,
                create_revision=event.previous.create_revision,
                mod_revision=event.previous.mod_revision,
                version=event.previous.version,
                lease=event.previous.lease,
            )
        )
    return received
