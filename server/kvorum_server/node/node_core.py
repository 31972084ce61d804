"""A node without I/O: from the event that arrives to the effects of its turn.

Everything that has arrived since the last turn becomes one turn; a turn is scheduled when the first
of it arrives, so load makes turns bigger, not more frequent. Around the Host stand the log writer,
the streams with peers and clients, and what is looked at once a tick.

A *driver* brings time, threads and connections: ``node.py`` those of asyncio, the simulator virtual
ones. Whatever a method raises ends the node.
"""

from collections.abc import Callable, Iterator
from typing import Protocol

from kvorum_proto.kv_pb2 import ServerHello
from kvorum_server.clients.client_streams import ClientStreams
from kvorum_server.clients.hello import HelloCache
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.config import MIB, Config
from kvorum_server.events import (
    Appended,
    Bootstrapped,
    Effects,
    Event,
    Flushed,
    Stopping,
    Ticked,
)
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.leaderless import LeaderlessGroups
from kvorum_server.node.local_member import LocalMember
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.node.startup_checks import address_warning
from kvorum_server.node.tick_clock import TickClock
from kvorum_server.peers.peer_streams import PeerStreams
from kvorum_server.placement.bootstrap import ignored_settings
from kvorum_server.storage.disk import Disk
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import OperatorLog

SECOND_TICKS = 40
"""Ticks between two looks at what changes slowly: one second by default."""

SHORTAGE_TICKS = 4
"""The same at the free disk space while there is little: a node can write a reserve full within a
second."""

SHORTAGE_BYTES = 512 * MIB

MEETING_TICKS = 10 * SECOND_TICKS
"""How long another member has, from the start of this node, to say where it is."""

HELLO_TICKS = 8
"""Ticks after which the hello is looked at even if no replica has changed its role."""


class Driver(Protocol):
    """What moves a node. Everything it is asked for happens later, never within the call."""

    def clock(self) -> float:
        """Seconds of the node's clock."""
        ...

    def turn_soon(self) -> None:
        """Takes a turn; asked for once until it is taken."""
        ...

    def tick_at(self, at: float) -> None:
        """Has ``tick`` called at ``at`` by the node's clock, and at no other time."""
        ...

    def sync(self, done: Callable[[], None]) -> None:
        """Makes the log durable."""
        ...

    def flush(self, done: Callable[[], None]) -> None:
        """Makes the rows durable that the engine has by now."""
        ...

    def dial(self, address: str) -> None:
        """Keeps a stream to whoever is at an address, as ``Dialling`` says."""
        ...

    def expelled(self, reason: str) -> None:
        """Ends the node: its peers will not have it, and its operator has to do something."""
        ...

    def leave(self) -> None:
        """Ends the node: it is a member no more, as its operator wanted."""
        ...


class NodeCore:
    """Made when log and state are open. ``now`` is a monotonic clock's, in seconds."""

    _failure: Exception | None = None
    """What went wrong between two turns."""

    def __init__(
        self,
        *,
        config: Config,
        manager: ReplicaManager,
        engine: Engine,
        disk: Disk,
        wal: WriteAheadLog,
        member: LocalMember,
        driver: Driver,
        log: OperatorLog,
    ) -> None:
        self.config = config
        self.manager = manager
        self.engine = engine
        self.wal = wal
        self.member = member
        self._disk = disk
        self._driver = driver
        self._log = log
        self._inbox: list[Event] = []
        self._ticks, self._looked_at, self._wakes_at = 1, -1, 0.0
        """The next tick, the last one with a look around, and when the driver calls next."""
        self._turn_is_due = self._has_news = self._has_announced = self._has_doubted = False
        self._rival = ""
        self._told_log_end = Position(0, 0)
        self.free_bytes = 0
        """Free disk space, as last seen."""
        self._room_bytes = self._volume_bytes = 0
        self._flush: int | None = None
        """A flush that waits for room on the disk."""
        self._hello = HelloCache(manager, config.name)
        self.log_writer = LogWriter(
            wal=wal,
            claim_idle_ms=config.claim_idle_ms,
            sync=driver.sync,
            appended=lambda number: self.post(Appended(number)),
            disk_full=lambda reason, waiting: log.error(
                "disk full", reason=reason, waiting=waiting
            ),
        )
        self.peers = PeerStreams(
            config=config,
            member=member,
            post=self.post,
            dial=driver.dial,
            expelled=driver.expelled,
            log=log,
        )
        self._leaderless = LeaderlessGroups(manager, self.peers, log)
        self.clients = clients = ClientStreams(
            config=config, post=self.post, hello=self.hello, access=manager.access
        )
        self.sessions = RequestStreams(clients, self._is_flooded)
        self.watches = WatchStreams(clients)
        self.tick_clock = TickClock(
            tick_seconds=config.tick_ms / 1000,
            stall_seconds=config.election_timeout_ms / 2000,
            now=0.0,
        )

    def start(self, now: float) -> None:
        """Begins to reach the others and to count ticks; who is alone founds a cluster."""
        self.tick_clock.next_at = now
        self._wake_when_due()
        if self.manager.bootstrap is None and not self.member.joins and not self.member.contacts(0):
            alone = self.member.found({})
            assert alone is not None
            self.post(Bootstrapped(alone))
        self.peers.refresh()

    def stop(self) -> None:
        """Hands over what this node leads, and admits nothing any more."""
        self.post(Stopping())

    def hello(self) -> ServerHello:
        """What clients are told first."""
        return self._hello.hello

    # --- Turns ---

    def post(self, event: Event) -> None:
        """Takes in an event, or leaves it in the inbox; a turn follows if it calls for one."""
        left = event if self._turn_is_due else self._absorb(event)
        if left is not None:
            self._inbox.append(left)
        if left is not None or self.manager.has_work:
            self._turn_soon()
        elif self.tick_clock.is_resting and not self.manager.rest_ticks:
            self.tick_clock.rest(0)
            self._wake_when_due()

    def _absorb(self, event: Event) -> Event | None:
        """What is left of an event for a turn. What goes wrong here is raised there: it has to end
        the node, and not the stream that has brought the event.
        """
        now = self._driver.clock()
        try:
            self._count_rested(now)
            return self.manager.absorb(event, now)
        except Exception as error:  # noqa: BLE001 - a bug: the next turn raises it
            self._failure = error
            return event

    def _turn_soon(self) -> None:
        if not self._turn_is_due:
            self._turn_is_due = True
            self._driver.turn_soon()

    def _is_flooded(self) -> bool:
        return len(self._inbox) >= self.config.inbox_events_max

    def turn(self, now: float, waited: float = 0.0) -> Effects:
        """Takes a turn; nothing of its effects has left yet. ``now`` is seconds of the node's
        clock, and so long has the turn been due.
        """
        if self._failure is not None:
            raise self._failure
        self._turn_is_due = False
        self._count_rested(now)
        events, self._inbox = self._inbox, []
        effects = self.manager.turn(int(now * 1000), events, now, waited)
        self.tick_clock.rest(0 if self._is_busy(effects) else self._rest_ticks())
        self._wake_when_due()
        return effects

    def carry_out(self, effects: Effects) -> Iterator[str]:
        """Lets out what a turn has brought, in the order on which promises rest. The node may die
        before each step, which is named.
        """
        for peer, envelopes in effects.messages.items():
            yield "a frame leaves"
            self.peers.send(peer, envelopes)
        if effects.append is not None:
            yield "a write is appended"
            self.log_writer.put(effects.append)
        if effects.replies or effects.watched:
            yield "replies leave"
            for reply in effects.replies:
                self.sessions.deliver(reply)
            for watched in effects.watched:
                self.watches.deliver(watched)
        if effects.flush is not None:
            yield "a flush starts"
            self._flush = effects.flush
            self._flush_if_it_fits()
        for transition in effects.transitions:
            self._has_news = True
            self._log.info(
                transition.name,
                group=transition.group,
                replica=transition.replica,
                **transition.details,
            )
        if effects.again:
            self._turn_soon()

    def _flush_if_it_fits(self) -> None:
        """Begins the flush that the Host has asked for, or lets it wait for room on the disk."""
        number = self._flush
        if number is not None and self.engine.can_flush(self._disk.free_bytes()):
            self._flush = None
            self._driver.flush(lambda: self.post(Flushed(number)))

    # --- Ticks ---

    def _is_busy(self, effects: Effects) -> bool:
        """Whether this node has reasons of its own to look around at the next tick."""
        return (
            bool(effects.transitions)
            or self._flush is not None
            or self.sessions.engine_is_behind
            or self.sessions.in_flight > 0
            or not self.log_writer.is_quiet
        )

    def _rest_ticks(self) -> int:
        """In how many of the next ticks there is nothing to look at, here and in the Host."""
        return min(self.manager.rest_ticks, -self._ticks % SECOND_TICKS)

    def _count_rested(self, now: float) -> None:
        """The Host has to know how many ticks have passed before it takes in anything else."""
        if rested := self.tick_clock.rested(now):
            self._ticks += rested
            self.manager.rest(rested)

    def _wake_when_due(self) -> None:
        at = self.tick_clock.wakes_at
        if at != self._wakes_at:
            self._wakes_at = at
            self._driver.tick_at(at)

    def tick(self, now: float) -> None:
        """At each tick that is not rested through. The Host does not hear of one that only shows
        that the node stood still.
        """
        self._count_rested(now)
        counts = self.tick_clock.tick(now)
        self._look_around(now)
        if counts:
            free_bytes = self._room_bytes if self.log_writer.has_reserve else 0
            self.post(Ticked(free_bytes, self.sessions.engine_is_behind, self._volume_bytes))
        else:
            self._log.warning("stood still", seconds=round(self.tick_clock.lag_seconds, 3))
        self._wake_when_due()

    def _is_due(self, every: int) -> bool:
        """Whether so many ticks have passed since the last look at something."""
        return self._ticks // every != self._looked_at // every

    def _look_around(self, now: float) -> None:
        """What needs a look now and then: disk space, the log, what clients and peers are told."""
        self._look_at_disk()
        if self._is_due(SECOND_TICKS):
            self._look_for_members()
            self._leaderless.look(now)
            if self._told_log_end != self.wal.durable_end:
                self._told_log_end = self.wal.durable_end
                self.peers.tell_log_end()
        self.sessions.refresh_overload(engine_is_behind=self.engine.stats().pressure >= 1)
        self.log_writer.tick(now)
        self._flush_if_it_fits()
        if (self._has_news or self._is_due(HELLO_TICKS)) and self._hello.refresh():
            self.peers.refresh()
            self.sessions.announce()
        self._has_news = False
        self.clients.expire_tokens()
        if self.clients.have_other_rights():
            self.sessions.judge_again()
            self.watches.judge_again()
        if self.manager.was_removed:
            self._driver.leave()
        if self.manager.has_bootstrapped and not self._has_announced:
            self._has_announced = True
            self.peers.announce()
        self._looked_at = self._ticks
        self._ticks += 1

    def _look_at_disk(self) -> None:
        is_short = self._room_bytes < SHORTAGE_BYTES
        if self._is_due(SHORTAGE_TICKS if is_short else SECOND_TICKS):
            self.free_bytes = self._disk.free_bytes()
            self._volume_bytes = self._disk.total_bytes()
            self._room_bytes = self.engine.take_room(self.free_bytes)

    def _look_for_members(self) -> None:
        """Tells the cluster where this node is if it has moved, and dials those who have."""
        address = self.member.address()
        if address:
            _, known = self.manager.directory.addresses()[self.manager.identity]
            # What the cluster knows already is not said again: it would undo 'kvorum member move'.
            is_news = address != known and not self._is_taken(address)
            self.manager.moved_to(address if is_news else "")
            if not self._has_doubted:
                self._has_doubted = True
                self._warn_once(address)
        self.peers.refresh()

    def _is_taken(self, address: str) -> bool:
        """Whether another member has this address, or may have it: clients would be sent there."""
        for identity, (name, known) in self.manager.directory.addresses().items():
            if known == address and identity != self.manager.identity:
                hello = self.peers.hellos.get(identity)
                if hello is None:
                    return self._ticks < MEETING_TICKS
                if hello.address == address:
                    self._warn_of_rival(name, address)
                    return True
        return False

    def _warn_of_rival(self, name: str, address: str) -> None:
        if self._rival != name:
            self._rival = name
            reason = f"{address} is the address of {name}; give this node one of its own"
            self._log.warning("address taken", reason=f"{reason} in --advertise")

    def _warn_once(self, address: str) -> None:
        """What an operator should know of a node that serves other than he may believe."""
        if doubt := address_warning(self.config, address):
            self._log.warning("known elsewhere", reason=doubt)
        if self.manager.bootstrap is not None:
            for reason in ignored_settings(self.config, self.manager.bootstrap):
                self._log.warning("option ignored", reason=reason)
