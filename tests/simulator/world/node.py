"""One simulated machine: a disk and the product's ``NodeCore``, driven in virtual time.

The effects of a turn happen at separate instants, so a crash can fall between them. A crash loses
the process, and a power loss also loses unsynced disk and engine data. A paused machine defers all
events until it resumes. An *ambush* kills the process or fails a disk operation a few steps later,
in the middle of an operation.

``lost`` holds the reason that a node will never run again. A machine that returns with an empty or
outdated disk is a new node with a new number, because it does not have the old node's votes and
acknowledgements.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace

from kvorum_server.config.options import Config
from kvorum_server.events import Bootstrapped, Event, Received
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.local_member import LocalMember
from kvorum_server.node.node_core import NodeCore
from kvorum_server.node.state_opening import is_state_damage
from kvorum_server.peers.peer_streams import PeerStream
from kvorum_server.storage import lost_state
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DiskTooFull, StorageError
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import Envelope, GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.world.client_links import ClientLinks
from tests.simulator.world.disk import Killed, SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine
from tests.simulator.world.frames import ClientBytes
from tests.simulator.world.grpc_server import GrpcServer
from tests.simulator.world.scheduler import MILLISECOND, SECOND, Action
from tests.simulator.world.streams import send_reset
from tests.simulator.world.world import Ambush, World

TURN_DELAY = 5
TURN_STEPS = 4

CLUSTER_ID_BITS = 128

PORT = 7400
STUCK_POLL = 50 * MILLISECOND
"""The polling interval while a disk is stuck."""

DEFAULT_CAPACITY_BYTES = 1 << 40
"""The disk capacity when the disk is not filled by a fault."""


class Node:
    """A machine and its disk. ``manager`` is None while no process is running."""

    def __init__(
        self, number: int, name: str, identity: int, world: World, port: int = PORT
    ) -> None:
        seed = world.seed
        self.number = number
        self.identity = identity
        self.name = name
        self.port = port
        self.address = f"{name}:{port}"
        """The listen address."""
        self.world = world
        self.lost = ""
        """The reason that the node can never run again, or an empty string."""
        self.is_copy = False
        """Whether this is an old copy of another node's disk."""
        self.is_joining = False
        """Whether the node is configured to join a cluster instead of bootstrapping one."""
        self.has_joined = False
        """Whether the node has ever stored the cluster's bootstrap record durably."""
        self.was_removed = False
        """Whether the node has learned of its removal."""
        self.state_is_lost = False
        """Whether engine files were lost and the log has not recorded it yet."""
        self._rebuilds = False
        """Whether the last process started with a lost state."""
        self._state_is_corrupt = False
        """Whether a process found the state corrupt, so that the next one discards it."""
        self.quarantines: list[SimulatedEngine] | None = None
        """The discarded states, newest first, or None if the run does not keep them."""
        self.reclaims = 0
        """The number of unfinished reclaim requests."""
        self.ambush: Ambush | None = None
        self.slowness = 1.0
        """The factor by which turns are slowed down."""
        self.config: Config = world.options.config_of(name)
        self.manager: ReplicaManager | None = None
        self.recovered: Recovered | None = None
        self.incarnation = 0
        self.paused = False
        self.stopping = False
        self.core: NodeCore
        """The server logic under test (``NodeCore``) of the running or most recent process."""
        self.sync_delay = 0
        """The microseconds that a slow disk adds to every sync."""
        self._stuck_until = 0
        self._alarm: object = None
        self._generator = random.Random(f"{seed} machine {number}")
        self.disk = SimulatedDisk(random.Random(f"{seed} disk {number}"), DEFAULT_CAPACITY_BYTES)
        self.engine = SimulatedEngine(random.Random(f"{seed} engine {number}"))
        self.wall_offset = 0
        """The seconds by which the wall clock is ahead of `clock`."""
        self._clock_base = 0
        self._clock_rate = 1.0
        self._deferred: deque[Action] = deque()
        self._busy_until = 0
        self.clients: ClientLinks | None = None
        self.grpc: GrpcServer | None = None
        """The gRPC server of the running process, in runs that have gRPC clients."""

    # --- Lifecycle ---

    @property
    def log_end(self) -> Position:
        """The durable end of the running process's log."""
        return self.core.wal.durable_end

    @property
    def alive(self) -> bool:
        """Whether a process exists, even a paused one."""
        return self.manager is not None

    def start(self) -> None:
        """Start a process from the contents of the disk."""
        assert self.manager is None
        assert not self.lost
        self.incarnation += 1
        self._guard(self._start)

    def _start(self) -> None:
        drift = self.world.options.clock_drift
        self._clock_base = self._generator.randrange(10**9)
        self._clock_rate = 1.0 + self._generator.uniform(-drift, drift)
        self.process = self._generator.getrandbits(63)
        self.disk.interrupt = self._disk_step
        # A retained segment is deleted without being read.
        is_damaged = any(not name.startswith("retained-") for name in self.disk.damaged)
        try:
            wal, recovered = WriteAheadLog.open(
                self.disk,
                segment_bytes=self.config.segment_bytes,
                new_identity=lambda: self.identity,
            )
        except NoSpaceLeft:
            raise DiskTooFull(self.name, self.disk.free_bytes()) from None
        require(not is_damaged, f"{self.name} started with a corrupt log and did not detect it")
        require(not self.disk.damaged, f"{self.name} kept a corrupt retained segment")
        self.manager = self._make_host(recovered)
        self.engine.mount(self.disk, self.config.disk_reserve_bytes)
        self.engine.charge_writes(self.world.options.row_time / SECOND, self.manager._overlay)
        config = replace(
            self.config,
            name=self.name,
            listen=self.address,
            join=",".join(self._others()) if self.is_joining else "",
            initial_cluster="" if self.is_joining else self.world.initial_cluster,
            partitions=self.world.bootstrap.partitions,
            replicas=self.world.bootstrap.replicas,
        )
        member = LocalMember(
            config=config,
            manager=self.manager,
            wal=wal,
            recovered_end=recovered.end,
            random_bits=self._random_bits,
        )
        self.core = NodeCore(
            config=config,
            manager=self.manager,
            engine=self.engine,
            disk=self.disk,
            wal=wal,
            member=member,
            driver=self,
            log=self,
        )
        self.clients = ClientLinks(
            core=self.core,
            scheduler=self.world.scheduler,
            delay=self.world.network.delay_min,
            send=lambda client, frame: self.world.network.send(self.number, client, frame),
            when_running=self.when_running,
        )
        self.world.trace.note(self.name, f"start, boot {recovered.boot}")
        self.recovered = recovered
        self.world.observer.started(self)
        if recovered.bootstrap is None and self.is_initial:
            self.later(self._delay(20 * MILLISECOND), self._bootstrap)
        self.later(self._generator.randrange(self.config.tick_ms * MILLISECOND), self._begin)

    def _random_bits(self, bits: int) -> int:
        """Return a random number of `bits` bits.

        A request for ``CLUSTER_ID_BITS`` bits instead returns the simulation's fixed cluster ID.
        """
        if bits == CLUSTER_ID_BITS:
            return int.from_bytes(self.world.bootstrap.cluster_id, "big")
        return self._generator.getrandbits(bits)

    def _others(self) -> list[str]:
        return [address for address in self.world.endpoints if address != self.address]

    def _bootstrap(self) -> None:
        """Bootstrap the node as if all initial nodes had connected."""
        self.core.post(Bootstrapped(self.world.bootstrap))

    def _begin(self) -> None:
        if self.is_initial and self.core.manager.bootstrap is None:
            self.later(MILLISECOND, self._begin)
            return
        self.core.start(self.clock())

    def _make_host(self, recovered: Recovered) -> ReplicaManager:
        """Create a replica manager on the existing state, or on an empty one if it is corrupt."""
        randomness = random.Random(f"{self.world.seed} host {self.number} life {self.incarnation}")
        if not self._state_is_corrupt:
            restored = recovered
            for old in self.quarantines or ():
                restored = lost_state.take_back(old, self.engine, restored)
            if restored.unwritten:
                self.world.count("quarantined state taken back")
            self._rebuilds = any(one.state_lost for one in restored.replicas.values())
            try:
                manager = ReplicaManager(
                    config=self.config,
                    engine=self.engine,
                    recovered=restored,
                    randomness=randomness,
                )
                self.state_is_lost = False
                return manager
            except StorageError as damage:
                self._discard_state(damage)
        self.world.count("states discarded and rebuilt")
        self.world.trace.note(self.name, "the state is discarded")
        self._state_is_corrupt = False
        self.state_is_lost = self._rebuilds = True
        if self.quarantines is not None:
            self.quarantines.insert(0, self.engine)
        self.engine = SimulatedEngine(
            random.Random(f"{self.world.seed} {self.name} {self.incarnation}")
        )
        return ReplicaManager(
            config=self.config,
            engine=self.engine,
            recovered=lost_state.without_states(recovered),
            randomness=randomness,
        )

    def _discard_state(self, damage: StorageError) -> None:
        if not is_state_damage(damage):
            raise damage
        known = self.is_corrupt or self.engine.was_corrupt
        require(known, f"{self.name} reported corruption that was not injected: {damage}")
        self.world.trace.note(self.name, str(damage))
        self.world.count(f"{type(damage).__name__} found")
        self._state_is_corrupt = True

    @property
    def is_initial(self) -> bool:
        """Whether the node is an initial member of the cluster."""
        return any(member.identity == self.identity for member in self.world.bootstrap.members)

    @property
    def is_corrupt(self) -> bool:
        """Whether durable data is corrupt or lost, even if that is not detected yet."""
        return (
            bool(self.disk.damaged)
            or self.disk.is_durably_damaged
            or self.engine.is_corrupt
            or self.state_is_lost
            or self._state_is_corrupt
            or self.is_rebuilding
        )

    def holds(self, group: GroupId) -> bool:
        """Return whether a running process has a replica of `group`."""
        return self.manager is not None and group in self.manager.replicas

    @property
    def is_rebuilding(self) -> bool:
        """Whether any replica on this node has lost its data and is waiting for a snapshot.

        While the node is down, this is whether its last process started with lost data.
        """
        if self.manager is None:
            return self._rebuilds
        return any(one.consensus.rebuilding for one in self.manager.replicas.values())

    def crash(self, *, power_loss: bool) -> None:
        """Kill the process, or cut the machine's power."""
        assert self.manager is not None
        self.world.trace.note(self.name, "power loss" if power_loss else "crash")
        self._end(power_loss=power_loss)

    def _end(self, *, power_loss: bool) -> None:
        self.manager = None
        self.incarnation += 1
        self.paused = self.stopping = False
        self.ambush = None
        self.reclaims = 0
        self._deferred.clear()
        self._busy_until = 0
        if self.clients is not None:
            self.clients.stop()
        self.clients = None
        if self.grpc is not None:
            self.grpc.kill()
        self.grpc = None
        if power_loss:
            self.disk.crash()
        self.engine.crash()

    def _guard(self, step: Action) -> None:
        """Run a step, and end the process on any error that would end a real one."""
        try:
            if self.grpc is None:
                step()
            else:
                self.grpc.process.loop.run_inside(step)  # a turn calls the backend's watches
        except Killed as killed:
            self.world.trace.note(self.name, f"{killed} in the middle of a step")
            self._end(power_loss=killed.power_loss)
            self.world.observer.ended(self, None)
        except StorageError as error:
            if is_state_damage(error):
                self._discard_state(error)
            self.world.trace.note(self.name, f"stops: {error}")
            self._end(power_loss=False)
            self.world.observer.ended(self, error)

    def step(self, operation: str) -> None:
        """Mark a point at which a scheduled fault may crash the process."""
        ambush = self.ambush
        if ambush is not None and isinstance(ambush.outcome, Killed):
            self._advance(ambush, operation)

    def _disk_step(self, operation: str) -> None:
        """Count a disk operation toward the scheduled fault, if there is one.

        When the fault is due, raise Killed to crash the process or OSError to fail the operation.
        """
        if self.ambush is not None:
            self._advance(self.ambush, operation)

    def _advance(self, ambush: Ambush, operation: str) -> None:
        if ambush.steps:
            ambush.steps -= 1
            return
        self.ambush = None
        self.world.trace.note(self.name, f"{operation}: {ambush.outcome}")
        self.world.count(f"{ambush.outcome} at {operation}")
        raise ambush.outcome

    def pause(self) -> None:
        """Pause the process, like SIGSTOP."""
        assert self.alive
        self.world.trace.note(self.name, "pause")
        self.paused = True
        if self.grpc is not None:
            self.grpc.process.loop.pause()

    def resume(self) -> None:
        """Resume the process, like SIGCONT, and run the deferred actions."""
        self.world.trace.note(self.name, "resume")
        self.paused = False
        if self.grpc is not None:
            self.grpc.process.loop.resume()
        while self._deferred:
            self._guard(self._deferred.popleft())

    def stop(self) -> None:
        """Start a graceful shutdown, like SIGTERM. The nemesis decides when the process exits."""
        self.world.trace.note(self.name, "stopping")
        self.stopping = True
        if self.grpc is not None:
            self.grpc.begin_shutdown()
        self.core.stop()

    def later(self, delay: int, action: Action) -> None:
        """Run `action` after `delay`. A pause defers it, and a process exit cancels it."""
        incarnation = self.incarnation

        def run() -> None:
            if incarnation != self.incarnation:
                return
            if self.paused:
                self._deferred.append(action)
            else:
                self._guard(action)

        self.world.scheduler.after(delay, run)

    def when_running(self, action: Action) -> None:
        """Run `action` next, or when the process resumes."""
        self.later(0, action)

    def _delay(self, mean: int) -> int:
        return 1 + int(self._generator.expovariate(1 / mean))

    def clock(self) -> float:
        """Return this node's monotonic time in seconds."""
        return self._clock_base / 1000 + self.world.scheduler.now * self._clock_rate / SECOND

    def step_clock(self, milliseconds: int) -> None:
        """Advance the monotonic clock abruptly, as after a VM migration."""
        self.world.clock_jumped(self.name, milliseconds)
        self._clock_base += milliseconds

    def tick_at(self, at: float) -> None:
        """Schedule the next timer tick for time `at` on this node's clock, replacing any other."""
        self._alarm = alarm = object()

        def tick() -> None:
            if self._alarm is alarm:
                self.core.tick(self.clock())

        wait = max(0.0, at - self.clock())
        self.later(1 + int(wait * SECOND / self._clock_rate), tick)

    # --- Turns ---

    def put(self, event: Event) -> None:
        """Queue an event for the next turn."""
        self.core.post(event)

    def turn_soon(self) -> None:
        """See ``Driver``."""
        idle_in = max(0, self._busy_until - self.world.scheduler.now)
        self.later(idle_in + self._generator.randrange(1, TURN_DELAY), self._turn)

    def _turn(self) -> None:
        waited = self.engine.waited
        effects = self.core.turn(self.clock(), wall_us=int((self.clock() + self.wall_offset) * 1e6))
        blocked = int((self.engine.waited - waited) * SECOND)
        self.world.observer.turn_finished(self, effects)
        duration = self._delay(int(self.world.options.turn_mean * self.slowness)) + blocked
        self._busy_until = self.world.scheduler.now + duration + TURN_STEPS
        steps = self.core.perform_effects(effects)
        self.later(duration, lambda: self._perform_effects(steps))

    def _perform_effects(self, steps: Iterator[str]) -> None:
        """Advance `steps`, an iterator that performs one action, such as a log write, per item.

        All messages to peers are sent at the same simulated time. Every other action runs one
        microsecond after the previous one, so that a crash can occur in between.
        """
        for step in steps:
            self.step(step)
            if step != "a frame leaves":
                self.later(1, lambda: self._perform_effects(steps))
                return

    def dial(self, address: str) -> None:
        """See ``Driver``."""
        self.world.observer.dials(self, address)

    def expelled(self, reason: str) -> None:
        """Stop this node permanently, because its peers have rejected it for `reason`."""

        def end() -> None:
            self.crash(power_loss=False)
            self.lost = reason
            self.world.observer.ended(self, None)

        self.later(0, end)

    def leave(self) -> None:
        """Stop this node, because it has been removed from the cluster."""
        self.later(0, lambda: self.world.observer.removed(self))

    def info(self, event: str, /, **details: str | float) -> None:
        """Add a log event to the timeline."""
        what = " ".join(f"{name}={value}" for name, value in details.items())
        self.world.trace.note(self.name, f"{event} {what}")
        require(event != "different histories", f"{self.name} got an impossible message: {what}")

    warning = error = info

    # --- Disk ---

    def fill_disk(self, free_bytes: int) -> None:
        """Limit the free disk space to `free_bytes` bytes."""
        self.world.trace.note(self.name, f"disk full except for {free_bytes} bytes")
        used = self.disk.capacity_bytes - self.disk.free_bytes()
        self.disk.capacity_bytes = used + free_bytes

    def free_disk(self) -> None:
        """Restore the disk's capacity."""
        self.disk.capacity_bytes = DEFAULT_CAPACITY_BYTES

    def stick_disk(self, duration: int) -> None:
        """Block all syncs and flushes for `duration` microseconds."""
        self.world.trace.note(self.name, f"disk stuck for {duration // MILLISECOND} ms")
        self._stuck_until = self.world.scheduler.now + duration

    def free_stuck_disk(self) -> None:
        """Unblock the disk, and end slow reads."""
        self.engine.read_seconds = 0.0
        self._stuck_until = 0

    def _after_disk(self, mean: int, action: Action, extra: int = 0) -> None:
        """Run `action` after a random disk delay, once the disk is not stuck."""

        def done() -> None:
            wait = self._stuck_until - self.world.scheduler.now
            if wait > 0:
                self.later(min(wait, STUCK_POLL), done)
            else:
                action()

        self.later(self._delay(mean) + extra, done)

    def sync(self, done: Callable[[], None]) -> None:
        """Sync the write-ahead log after a random disk delay, then call `done`."""

        def finish() -> None:
            writer, before = self.core.log_writer, self.core.log_writer.durable
            self.core.wal.sync()
            self.core.wal.check_invariants()
            done()
            if writer.durable > before:
                self.state_is_lost = False  # A process's first write records the loss.
            self.world.observer.synced(self, writer.durable - before)

        self._after_disk(self.world.options.sync_mean, finish, self.sync_delay)

    def flush(self, done: Callable[[bool], None]) -> None:
        """See ``Driver``."""
        flush_position = self.engine.start_flush()

        def finish() -> None:
            if fits := self.engine.fits(flush_position):
                self.engine.finish_flush(flush_position)
            done(fits)

        self._after_disk(self.world.options.flush_mean, finish)

    def rewrite(self, done: Callable[[bool], None]) -> None:
        """See ``Driver``."""
        self.world.count("files rewritten")
        self._after_disk(self.world.options.flush_mean, lambda: done(self.engine.rewrite()))

    def reclaim(self, revisions: dict[GroupId, int]) -> None:
        """Request a reclaim, as ``Cluster.Reclaim`` does."""

        def done(error: str) -> None:
            self.reclaims -= 1
            self.world.count("reclaim failed" if error else "reclaim finished")
            self.world.trace.note(self.name, f"reclaim: {error or 'finished'}")

        self.reclaims += 1
        self.world.trace.note(self.name, "reclaim requested")
        self.core.reclaim(revisions, done)

    def set_quota(self, size_bytes: int) -> None:
        """End any process, so that the next one has a storage quota of `size_bytes`."""
        self.world.trace.note(self.name, f"quota of {size_bytes} bytes")
        self.config = replace(self.config, storage_quota_bytes=size_bytes)
        if self.alive:
            self.crash(power_loss=False)

    def read_log(self, steps: Iterator[None], done: Callable[[], None]) -> None:
        """See ``Driver``."""

        def finish() -> None:
            list(steps)
            self.world.count("log segments read for followers")
            done()

        self._after_disk(self.world.options.sync_mean, finish)

    def read(self, keys: list[bytes], done: Callable[[list[bytes | None]], None]) -> None:
        """Read rows after a random delay, and report them after another one."""
        mean = 1 + int(self.engine.read_seconds * SECOND)
        self.world.count("prefetches")

        def read() -> None:
            rows = self.engine.get_many(keys)
            self.later(self._delay(mean), lambda: done(rows))

        self.later(self._delay(mean), read)

    # --- Peers ---

    def receive(self, stream: PeerStream, payload: bytes | tuple[Envelope, ...]) -> None:
        """Handle a payload from another node."""
        if isinstance(payload, bytes):
            stream.receive(payload)
        else:
            self.core.post(Received(stream.peer.identity, payload))

    def receive_from_client(self, client: int, frame: ClientBytes) -> None:
        """Handle a frame from a client. If this node is down, reset the frame's stream instead."""
        if self.clients is None:
            send_reset(
                frame, lambda response: self.world.network.send(self.number, client, response)
            )
        elif self.grpc is None or not self.grpc.receive(client, frame):
            self.clients.receive(client, frame)
