"""The sans-I/O core of a node: processes events in batches and carries out their effects.

A turn is scheduled when an event arrives, and processes all events that are queued by the time it
runs. Turns therefore get larger under load instead of more frequent.

A driver supplies time, threads and connections: ``node.py`` uses asyncio, and the simulator uses
virtual ones. Any exception from a method stops the node.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

from kvorum_proto.kv_pb2 import ServerHello
from kvorum_server.api.native.client_streams import ClientStreams
from kvorum_server.api.native.hello import HelloCache
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.config.options import MIB, Config
from kvorum_server.events import (
    Appended,
    Bootstrapped,
    CommitReported,
    Effects,
    Event,
    Flushed,
    ReclaimRequested,
    Rewritten,
    RowsRead,
    Stopping,
    Ticked,
)
from kvorum_server.multigroup.raised_limits import highest_limits
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.backup_times import BackupTimes
from kvorum_server.node.health import Absences, plaintext_alarm
from kvorum_server.node.leaderless import LeaderlessGroups
from kvorum_server.node.local_member import LocalMember
from kvorum_server.node.log_reads import LogReads
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.node.startup_checks import address_warning
from kvorum_server.node.tick_clock import TickClock
from kvorum_server.peers.peer_streams import PeerStreams
from kvorum_server.placement.bootstrap import ignored_settings
from kvorum_server.storage.disk import Disk, Volume
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import DiskRead, OperatorLog

SECOND_TICKS: Final = 40
"""The interval of infrequent checks: one second at the default ``tick_ms``."""

SHORTAGE_TICKS: Final = 4
"""The interval of disk checks while less than ``SHORTAGE_BYTES`` is usable, because writes could
fill that space between two of the infrequent checks.
"""

SHORTAGE_BYTES: Final = 512 * MIB

ADDRESS_GRACE_TICKS = 10 * SECOND_TICKS
"""For this long after startup, a node does not take over another member's registered address, so
that the member can connect and show that it still uses the address.
"""

HOUSEKEEPING_SECONDS = 0.9
"""The minimum interval of the periodic work that must not depend on ``tick_ms``. By default, an
idle node wakes up at least once per second. The interval is slightly shorter, so that two wake-ups
a second apart both run the work.
"""

HELLO_TICKS: Final = 8
"""The interval at which the ``ServerHello`` for clients is refreshed."""


class Driver(Protocol):
    """The interface through which ``NodeCore`` uses timers, disk syncs and connections.

    No method waits for the operation that it starts. The disk methods report completion through
    their `done` callback.
    """

    def clock(self) -> float:
        """Return the monotonic time in seconds, on the clock of ``NodeCore.turn``."""
        ...

    def turn_soon(self) -> None:
        """Schedule a call of ``NodeCore.turn``. The core never has two of them scheduled."""
        ...

    def tick_at(self, at: float) -> None:
        """Schedule the next tick for the monotonic time `at`, replacing any scheduled tick."""
        ...

    def sync(self, done: Callable[[], None]) -> None:
        """Make the log durable."""
        ...

    def flush(self, done: Callable[[bool], None]) -> None:
        """Flush the engine if the rows fit on the disk, then call `done` with whether they did."""
        ...

    def rewrite(self, done: Callable[[bool], None]) -> None:
        """Rewrite the engine's files without deleted rows, then call `done` as ``flush`` does."""
        ...

    def read(self, keys: list[bytes], done: Callable[[list[bytes | None]], None]) -> None:
        """Read the rows `keys` from the storage engine in threads, then call `done` with them."""
        ...

    def read_log(self, steps: Iterator[None], done: Callable[[], None]) -> None:
        """Exhaust `steps` in a thread."""
        ...

    def dial(self, address: str) -> None:
        """Connect to the peer at `address`, and reconnect whenever the stream ends."""
        ...

    def expelled(self, reason: str) -> None:
        """Stop the node with an error, because its peers reject it and an operator must act."""
        ...

    def leave(self) -> None:
        """Stop the node normally, because an operator has removed it from the cluster."""
        ...


class NodeCore:
    """Connects a node's replicas to its open log and engine, and to its peers and clients. `now` is
    always monotonic time in seconds. `disk` holds the log, and also the engine's files unless
    `state_volume` is given.
    """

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
        backups: BackupTimes | None = None,
        state_volume: Volume | None = None,
    ) -> None:
        self.config = config
        self.manager = manager
        self.engine = engine
        self.wal = wal
        self.member = member
        self.backups = BackupTimes() if backups is None else backups
        self.absences = Absences(0.0)
        self._housekeeping_at = 0.0
        self._wall_us = 0
        """The Unix time of the last turn."""
        self._had_plaintext_alarm = False
        self._log_volume: Volume = disk
        self._state_volume: Volume = disk if state_volume is None else state_volume
        self._driver = driver
        self._log = log
        self._inbox: list[Event] = []
        self._ticks = 1
        """The number of the next tick."""
        self._checked_at = -1
        """The last tick that ran the periodic checks."""
        self._wakes_at = 0.0
        self._turn_is_due = self._hello_is_stale = self._has_announced = self._has_warned = False
        self._rival = ""
        """The member that was last reported as using this node's address."""
        self._was_full = self._was_over_quota = False
        self._sent_log_end = Position(0, 0)
        self.log_free_bytes = self.state_free_bytes = 0
        """Free disk space at the last check."""
        self._log_volume_bytes = self._state_volume_bytes = 0
        self._usable_bytes = 0
        """The part of ``state_free_bytes`` that the engine's compactions do not need."""
        self._flush: int | None = None
        """The id of the engine flush that is waiting for disk space."""
        self._reclaims: dict[int, Callable[[str], None]] = {}
        """The callback of each unfinished ``ReclaimRequested``, by its number."""
        self._hello = HelloCache(manager, config.name, config.request_bytes_max)
        self.log_writer = LogWriter(
            wal=wal,
            claim_idle_ms=config.claim_idle_ms,
            sync=driver.sync,
            appended=lambda number: self.post(Appended(number)),
            disk_full=lambda reason, count: log.error("disk full", reason=reason, waiting=count),
        )
        self._log_reads = LogReads(wal, self.log_writer, driver.read_log, self.post, log)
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
        self.sessions = RequestStreams(clients, self._is_flooded, driver.clock)
        self.watches = WatchStreams(clients)
        self.tick_clock = TickClock(
            tick_seconds=config.tick_ms / 1000,
            stall_seconds=config.election_timeout_ms / 2000,  # half of the timeout
            now=0.0,
        )

    def start(self, now: float) -> None:
        """Start the tick timer and connect to the peers.

        If this node is the only initial node, create the cluster immediately.
        """
        self.absences = Absences(now)
        self.tick_clock.next_at = now
        self._wake_when_due()
        creates_cluster = self.manager.bootstrap is None and not self.member.is_joining
        if creates_cluster and not self.member.contacts(connected=0):
            alone = self.member.create_bootstrap({})
            assert alone is not None
            self.post(Bootstrapped(alone))
        self.peers.refresh()

    def stop(self) -> None:
        """Transfer all leaderships, and stop accepting requests."""
        self.post(Stopping())

    @property
    def free_bytes(self) -> int:
        """The free space of the log's or the state's disk, whichever has less."""
        return min(self.log_free_bytes, self.state_free_bytes)

    def hello(self) -> ServerHello:
        return self._hello.hello

    def reclaim(
        self, revisions: dict[int, int], done: Callable[[str], None], *, rewrites: bool = True
    ) -> None:
        """Post a ``ReclaimRequested``. When it has finished, call `done` with its error message, or
        with "" on success.
        """
        number = max(self._reclaims, default=0) + 1
        self._reclaims[number] = done
        self.post(ReclaimRequested(number, revisions, rewrites))

    # --- Turns ---

    def post(self, event: Event) -> None:
        self._inbox.append(event)
        # Each forwarded write reports a commit index, and a turn for each would be expensive.
        # Unless a read waits for that index, the report stays queued until the next turn.
        if not isinstance(event, CommitReported) or event.is_awaited:
            self._turn_soon()

    def _turn_soon(self) -> None:
        if not self._turn_is_due:
            self._turn_is_due = True
            self._driver.turn_soon()

    def _is_flooded(self) -> bool:
        return len(self._inbox) >= self.config.inbox_events_max

    def turn(self, now: float, waited: float = 0.0, wall_us: int = 0) -> Effects:
        """Process the queued events, and return the effects for :meth:`perform_effects`. `waited`
        is the seconds since the turn was scheduled, and `wall_us` the Unix time.
        """
        self._turn_is_due = False
        self._wall_us = wall_us
        self._count_skipped_ticks(now)
        events, self._inbox = self._inbox, []
        effects = self.manager.turn(int(now * 1000), events, now, waited, wall_us)
        self.tick_clock.skip(self._skippable_ticks(effects))
        self._wake_when_due()
        return effects

    def perform_effects(self, effects: Effects) -> Iterator[str]:
        """Send the messages and replies, and start the disk writes, in an order that is safe if the
        node crashes between any two steps.

        Yield the name of each step before it runs, so that the simulator can crash the node there.
        """
        for peer, envelopes in effects.messages.items():
            yield "a frame leaves"
            self.peers.send(peer, envelopes)
        if effects.retain_after is not None:
            self.wal.retained.needed_after = effects.retain_after
        if effects.append is not None:
            yield "a write is appended"
            self.log_writer.put(effects.append)
        if effects.replies or effects.watched:
            yield "replies leave"
            self.sessions.deliver(effects.replies)
            for watched in effects.watched:
                self.watches.deliver(watched)
        if effects.flush is not None:
            yield "a flush starts"
            self._flush = effects.flush
            self._flush_if_it_fits()
        if effects.rewrite:
            yield "a rewrite starts"
            self._driver.rewrite(self._rewritten)
        for number, error in effects.reclaimed:
            self._reclaims.pop(number)(error)
        for read in effects.reads:
            self._read(read)
        if effects.log_reads:
            self._log_reads.add(effects.log_reads)
        for transition in effects.transitions:
            self._hello_is_stale = True
            self._log.info(
                transition.name,
                group=transition.group,
                replica=transition.replica,
                **transition.details,
            )
        if effects.again:
            self._turn_soon()

    def _read(self, read: DiskRead) -> None:
        self._driver.read(read.keys, lambda rows: self.post(RowsRead(read, rows)))

    def _flush_if_it_fits(self) -> None:
        number = self._flush
        if number is not None and self.engine.can_flush(self._state_volume.free_bytes()):
            self._flush = None
            self._driver.flush(partial(self._flushed, number))

    def _flushed(self, number: int, did_fit: bool) -> None:
        if did_fit:
            self.post(Flushed(number))
        else:  # more rows arrived before the thread started; the next tick retries
            self._flush = number

    def _rewritten(self, is_complete: bool) -> None:
        self.post(Rewritten(is_complete))

    # --- Ticks ---

    def _skippable_ticks(self, effects: Effects) -> int:
        """Return how many ticks the node may skip after a turn with `effects`."""
        if (
            effects.transitions
            or self._flush is not None
            or self.sessions.engine_is_behind
            or self.sessions.in_flight > 0
            or not self.log_writer.is_quiet
        ):
            return 0
        # The distance to the next multiple of SECOND_TICKS.
        ticks_until_checks = -self._ticks % SECOND_TICKS
        return min(self.manager.skippable_ticks, ticks_until_checks)

    def _count_skipped_ticks(self, now: float) -> None:
        """Count the ticks that the node has slept through. Call this before handling an event, so
        that these ticks do not advance a timeout that the event restarts.
        """
        if skipped := self.tick_clock.take_skipped(now):
            self._ticks += skipped
            self.manager.skip_ticks(skipped)

    def _wake_when_due(self) -> None:
        at = self.tick_clock.wakes_at
        if at != self._wakes_at:
            self._wakes_at = at
            self._driver.tick_at(at)

    def tick(self, now: float) -> None:
        """Handle the tick timer: run the periodic checks and advance the replicas' timeouts.

        If the timer is late because the process was stalled, the timeouts do not advance.
        """
        self._count_skipped_ticks(now)
        counts = self.tick_clock.tick(now)
        self._run_periodic_checks(now)
        if counts:
            tick = Ticked(
                free_bytes=self._usable_bytes,
                engine_is_behind=self.sessions.engine_is_behind,
                volume_bytes=self._state_volume_bytes,
                retained_bytes=self.wal.retained.size_bytes,
                sync_ticks=self.log_writer.sync_ticks,
                unused_bytes=self.state_free_bytes,
                flush_is_blocked=self._flush is not None,
                log_free_bytes=self.log_free_bytes,
                log_volume_bytes=self._log_volume_bytes,
                log_has_reserve=self.log_writer.has_reserve,
            )
            self.post(tick)
        else:
            self._log.warning("stood still", seconds=round(self.tick_clock.lag_seconds, 3))
        self._wake_when_due()

    def _is_due(self, every: int) -> bool:
        """Return whether the ticks have reached a multiple of `every` since the last checks."""
        return self._ticks // every != self._checked_at // every

    def _run_periodic_checks(self, now: float) -> None:
        self._check_disk()
        self.member.note_leaders()
        if self._is_due(SECOND_TICKS):
            self._check_addresses()
            self._log_space()
            self._leaderless.check(now)
            # Peers use the log's end to detect a restart from an old copy of the data directory.
            if self._sent_log_end != self.wal.durable_end:
                self._sent_log_end = self.wal.durable_end
                self.peers.send_log_end()
        self.sessions.refresh_overload(
            engine_is_behind=self.engine.pressure() >= 1,
            watch_bytes=self.watches.waiting_bytes(),
        )
        self.log_writer.tick(now)
        self._flush_if_it_fits()
        is_hello_due = self._hello_is_stale or self._is_due(HELLO_TICKS)
        if is_hello_due and self._hello.refresh():
            self.peers.refresh()
            self.sessions.announce()
        self._hello_is_stale = False
        self.clients.expire_tokens()
        if self.clients.accounts_changed():
            self.sessions.revalidate()
            self.watches.revalidate()
        if self.manager.was_removed:
            self._driver.leave()
        if self.manager.has_bootstrapped and not self._has_announced:
            self._has_announced = True
            self.peers.announce()
        if now >= self._housekeeping_at:
            self._housekeeping_at = now + HOUSEKEEPING_SECONDS
            self._run_housekeeping(now)
        self._checked_at = self._ticks
        self._ticks += 1

    def _run_housekeeping(self, now: float) -> None:
        manager = self.manager
        self.absences.update(manager.peers, now)
        self.peers.close_removed(now)
        unrecorded = self.backups.unrecorded(manager.directory.catalog, self._wall_us / 1e6)
        manager.record_backups(unrecorded)
        manager.renew_tokens(manager.access.take_renewals(self.config.token_lifetime_ms // 1000))
        alarm = plaintext_alarm(manager)
        if alarm is not None and not self._had_plaintext_alarm:
            self._log.warning("plaintext accepted", reason=alarm)
        self._had_plaintext_alarm = alarm is not None

    def _log_space(self) -> None:
        space = self.manager.space
        if space.status.is_full and not self._was_full:
            self._log.warning("disk reserve reached", reason=space.status.describe_shortage())
        elif self._was_full and not space.status.is_full:
            self._log.info("disk space available", free_bytes=space.status.free_bytes)
        self._was_full = space.status.is_full
        if space.is_over_quota and not self._was_over_quota:
            self._log.error("storage quota exceeded", reason=space.status.quota_rejection or "")
        elif self._was_over_quota and not space.is_over_quota:
            self._log.info("below storage quota")
        self._was_over_quota = space.is_over_quota

    def _check_disk(self) -> None:
        is_short = min(self._usable_bytes, self.log_free_bytes) < SHORTAGE_BYTES
        if self._is_due(SHORTAGE_TICKS if is_short else SECOND_TICKS):
            self.log_free_bytes = self._log_volume.free_bytes()
            self._log_volume_bytes = self._log_volume.total_bytes()
            self.state_free_bytes = self._state_volume.free_bytes()
            self._state_volume_bytes = self._state_volume.total_bytes()
            self._usable_bytes = self.engine.usable_bytes(self.state_free_bytes)

    def _check_addresses(self) -> None:
        """Report this node's new address to the catalog, and connect to members that have moved."""
        address = self.member.address()
        if address:
            _, known = self.manager.directory.addresses()[self.manager.identity]
            # The manager keeps announcing an address until `moved_to("")`. Once the catalog has the
            # address, further announcements would overwrite a later 'kvorum member move'.
            should_announce = address != known and not self._is_taken(address)
            self.manager.moved_to(address if should_announce else "")
            if not self._has_warned:
                self._has_warned = True
                self._warn_once(address)
        self.peers.refresh()

    def _is_taken(self, address: str) -> bool:
        """Return whether a cluster member other than this node is running at `address`.

        During ``ADDRESS_GRACE_TICKS``, this includes a member that has not connected yet.
        """
        for identity, (name, known) in self.manager.directory.addresses().items():
            if known == address and identity != self.manager.identity:
                hello = self.peers.hellos.get(identity)
                if hello is None:
                    return self._ticks < ADDRESS_GRACE_TICKS
                if hello.address == address:
                    self._warn_of_rival(name, address)
                    return True
        return False

    def _warn_of_rival(self, name: str, address: str) -> None:
        if self._rival != name:
            self._rival = name
            reason = f"{address} is the address of {name}; give this node its own address"
            self._log.warning("address taken", reason=f"{reason} in --advertise")

    def _warn_once(self, address: str) -> None:
        if mismatch := address_warning(self.config, address):
            self._log.warning("known elsewhere", reason=mismatch)
        if self.manager.bootstrap is not None:
            raised = highest_limits(self.manager.replicas.values())
            for reason in ignored_settings(self.config, self.manager.bootstrap, raised):
                self._log.warning("option ignored", reason=reason)
