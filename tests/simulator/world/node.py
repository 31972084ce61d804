"""One simulated machine: a disk, and the product's ``NodeCore`` driven in virtual time.

Each thing that leaves a turn has an instant of its own, so that a crash may fall between any two. A
crash loses the process; a power loss also loses what the disk and the engine had not been made to
keep. A paused machine does nothing and forgets nothing: what would have happened happens when it
goes on, all at once. An *ambush* makes what goes wrong go wrong in the middle of something: a few
steps from now the process ends, or the disk reports an error.

A node that will never run again says why in ``lost``. A machine that comes back with an empty disk,
or with an old one, is another node with a number of its own: numbers stand for what was promised,
and it has promised nothing.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace

from kvorum_server.config import Config
from kvorum_server.events import Bootstrapped, Event, Received
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.node.local_member import LocalMember
from kvorum_server.node.node_core import NodeCore
from kvorum_server.node.state_opening import is_state_damage
from kvorum_server.peers.peer_streams import PeerStream
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import NoRoom, StorageError
from kvorum_server.storage.lost_state import without_states
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.wal import Position, WriteAheadLog
from kvorum_server.types import Envelope, GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.world.client_links import ClientLinks
from tests.simulator.world.disk import Killed, SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine
from tests.simulator.world.frames import ClientBytes
from tests.simulator.world.scheduler import MILLISECOND, SECOND, Action
from tests.simulator.world.streams import refuse
from tests.simulator.world.world import Ambush, World

TURN_DELAY = 5
TURN_STEPS = 4

CLUSTER_ID_BITS = 128

PORT = 7400
STUCK_POLL = 50 * MILLISECOND
"""How soon what waits for a stuck disk notices that it is free."""

PLENTY_BYTES = 1 << 40
"""Disk space of a machine that nobody troubles."""


class Node:
    """A machine with its disk, which outlives its processes; ``host`` is None while none runs."""

    def __init__(
        self, number: int, name: str, identity: int, world: World, port: int = PORT
    ) -> None:
        seed = world.seed
        self.number = number
        self.identity = identity
        self.name = name
        self.port = port
        self.address = f"{name}:{port}"
        """Where it listens."""
        self.world = world
        self.lost = ""
        """Why no process will ever run here again; empty while one may."""
        self.is_copy = False
        """Whether this is an old copy of another node's disk."""
        self.is_joining = False
        """Whether it is told to join a running cluster, not to found one."""
        self.has_joined = False
        """Whether it has ever held the bootstrap record of the cluster durably."""
        self.was_removed = False
        """Whether it has learned that it is a member no more."""
        self.state_is_lost = False
        """Whether files of the engine were lost and the log does not say so yet."""
        self._rebuilds = False
        """Whether the last process began with a state that was lost."""
        self._condemned = False
        """Whether a process has found the state damaged: the next one sets it aside."""
        self.ambush: Ambush | None = None
        self.slowness = 1.0
        """How many times longer than usual a turn takes."""
        self.config: Config = world.options.config_of(name)
        self.manager: ReplicaManager | None = None
        self.recovered: Recovered | None = None
        self.life = 0
        self.paused = False
        self.stopping = False
        self.core: NodeCore
        """Of the running process, or of the last one."""
        self._stuck_until = 0
        self._alarm: object = None
        self._generator = random.Random(f"{seed} machine {number}")
        self.disk = SimulatedDisk(random.Random(f"{seed} disk {number}"), PLENTY_BYTES)
        self.engine = SimulatedEngine(random.Random(f"{seed} engine {number}"))
        self._clock_base = 0
        self._clock_rate = 1.0
        self._deferred: deque[Action] = deque()
        self._busy_until = 0
        self.clients: ClientLinks | None = None

    # --- Life and death ---

    @property
    def log_end(self) -> Position:
        """How far the log of the running process is durable."""
        return self.core.wal.durable_end

    @property
    def alive(self) -> bool:
        """Whether a process runs, be it paused."""
        return self.manager is not None

    def start(self) -> None:
        """A process starts on what the disk holds."""
        assert self.manager is None
        assert not self.lost
        self.life += 1
        self._guard(self._start)

    def _start(self) -> None:
        drift = self.world.options.clock_drift
        self._clock_base = self._generator.randrange(10**9)
        self._clock_rate = 1.0 + self._generator.uniform(-drift, drift)
        self.process = self._generator.getrandbits(63)
        self.disk.interrupt = self._disk_step
        is_damaged = self.disk.damaged
        try:
            wal, recovered = WriteAheadLog.open(
                self.disk,
                segment_bytes=self.config.segment_bytes,
                new_identity=lambda: self.identity,
            )
        except NoSpaceLeft:
            raise NoRoom(self.name, self.disk.free_bytes()) from None
        require(not is_damaged, f"{self.name} has started with a damaged log and did not notice")
        self.manager = self._make_host(recovered)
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
            send=lambda client, frame: self.world.network.send(self.number, client, frame),
            when_running=self.when_running,
        )
        self.world.trace.note(self.name, f"start, boot {recovered.boot}")
        self.recovered = recovered
        self.world.observer.started(self)
        if recovered.bootstrap is None and self.is_initial:
            self.later(self._delay(20 * MILLISECOND), self._be_born)
        self.later(self._generator.randrange(self.config.tick_ms * MILLISECOND), self._begin)

    def _random_bits(self, bits: int) -> int:
        """A cluster that is founded by its nodes is the one that everybody knows."""
        if bits == CLUSTER_ID_BITS:
            return int.from_bytes(self.world.bootstrap.cluster_id, "big")
        return self._generator.getrandbits(bits)

    def _others(self) -> list[str]:
        return [address for address in self.world.endpoints if address != self.address]

    def _be_born(self) -> None:
        """As if all initial nodes had met."""
        self.core.post(Bootstrapped(self.world.bootstrap))

    def _begin(self) -> None:
        if self.is_initial and self.core.manager.bootstrap is None:
            self.later(MILLISECOND, self._begin)
            return
        self.core.start(self.clock())

    def _make_host(self, recovered: Recovered) -> ReplicaManager:
        """A Host on the state that there is, or on none if that one is damaged."""
        self._rebuilds = any(one.state_lost for one in recovered.replicas.values())
        randomness = random.Random(f"{self.world.seed} host {self.number} life {self.life}")
        if not self._condemned:
            try:
                manager = ReplicaManager(
                    config=self.config,
                    engine=self.engine,
                    recovered=recovered,
                    randomness=randomness,
                )
                self.state_is_lost = False
                return manager
            except StorageError as damage:
                self._condemn(damage)
        self.world.count("states set aside and rebuilt")
        self.world.trace.note(self.name, "the state is set aside")
        self._condemned = False
        self.state_is_lost = self._rebuilds = True
        self.engine = SimulatedEngine(random.Random(f"{self.world.seed} {self.name} {self.life}"))
        return ReplicaManager(
            config=self.config,
            engine=self.engine,
            recovered=without_states(recovered),
            randomness=randomness,
        )

    def _condemn(self, damage: StorageError) -> None:
        if not is_state_damage(damage):
            raise damage
        known = self.is_spoiled or self.engine.was_rotten
        require(known, f"{self.name} finds damage that nobody has done: {damage}")
        self.world.trace.note(self.name, str(damage))
        self.world.count(f"{type(damage).__name__} found")
        self._condemned = True

    @property
    def is_initial(self) -> bool:
        """Whether it is one of those that began the cluster."""
        return any(member.identity == self.identity for member in self.world.bootstrap.members)

    @property
    def is_spoiled(self) -> bool:
        """Whether something that was durable is damaged, be it that it has not shown yet."""
        return (
            self.disk.damaged
            or self.engine.is_rotten
            or self.state_is_lost
            or self._condemned
            or self.is_rebuilding
        )

    def holds(self, group: GroupId) -> bool:
        """Whether a process runs that has a replica of this group."""
        return self.manager is not None and group in self.manager.replicas

    @property
    def is_rebuilding(self) -> bool:
        """Whether a state is not complete again; of a machine that is down, whether it may be."""
        if self.manager is None:
            return self._rebuilds
        return any(one.consensus.rebuilding for one in self.manager.replicas.values())

    def crash(self, *, power_loss: bool) -> None:
        """The process dies, or the whole machine."""
        assert self.manager is not None
        self.world.trace.note(self.name, "power loss" if power_loss else "crash")
        self._end(power_loss=power_loss)

    def _end(self, *, power_loss: bool) -> None:
        self.manager = None
        self.life += 1
        self.paused = self.stopping = False
        self.ambush = None
        self._deferred.clear()
        self._busy_until = 0
        if self.clients is not None:
            self.clients.stop()
        self.clients = None
        if power_loss:
            self.disk.crash()
        self.engine.crash()

    def _guard(self, step: Action) -> None:
        """Takes a step of the process; what ends the real process ends this one."""
        try:
            step()
        except Killed as killed:
            self.world.trace.note(self.name, f"{killed} in the middle of a step")
            self._end(power_loss=killed.power_loss)
            self.world.observer.ended(self, None)
        except StorageError as error:
            if is_state_damage(error):
                self._condemn(error)
            self.world.trace.note(self.name, f"stops: {error}")
            self._end(power_loss=False)
            self.world.observer.ended(self, error)

    def step(self, operation: str) -> None:
        """Something is about to happen that a crash may come before."""
        ambush = self.ambush
        if ambush is not None and isinstance(ambush.outcome, Killed):
            self._advance(ambush, operation)

    def _disk_step(self, operation: str) -> None:
        """The same of an operation of the disk, which may also fail by itself."""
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
        """SIGSTOP."""
        assert self.alive
        self.world.trace.note(self.name, "pause")
        self.paused = True

    def resume(self) -> None:
        """SIGCONT: what was to happen meanwhile happens now."""
        self.world.trace.note(self.name, "resume")
        self.paused = False
        while self._deferred:
            self._guard(self._deferred.popleft())

    def stop(self) -> None:
        """SIGTERM: the process hands over; it exits when the nemesis says so."""
        self.world.trace.note(self.name, "stopping")
        self.stopping = True
        self.core.stop()

    def later(self, delay: int, action: Action) -> None:
        """Runs ``action`` in this life of the process, not while it is paused."""
        life = self.life

        def run() -> None:
            if life != self.life:
                return
            if self.paused:
                self._deferred.append(action)
            else:
                self._guard(action)

        self.world.scheduler.after(delay, run)

    def when_running(self, action: Action) -> None:
        """Does it next, or when the process goes on."""
        self.later(0, action)

    def _delay(self, mean: int) -> int:
        return 1 + int(self._generator.expovariate(1 / mean))

    def clock(self) -> float:
        """See ``Driver``."""
        return self._clock_base / 1000 + self.world.scheduler.now * self._clock_rate / SECOND

    def step_clock(self, milliseconds: int) -> None:
        """The monotonic clock jumps ahead, as after a migration of the machine."""
        self.world.clock_jumped(self.name, milliseconds)
        self._clock_base += milliseconds

    def tick_at(self, at: float) -> None:
        """See ``Driver``."""
        self._alarm = alarm = object()

        def tick() -> None:
            if self._alarm is alarm:
                self.core.tick(self.clock())

        wait = max(0.0, at - self.clock())
        self.later(1 + int(wait * SECOND / self._clock_rate), tick)

    # --- Turns ---

    def put(self, event: Event) -> None:
        """Something happened: it is part of the next turn."""
        self.core.post(event)

    def turn_soon(self) -> None:
        """See ``Driver``."""
        idle_in = max(0, self._busy_until - self.world.scheduler.now)
        self.later(idle_in + self._generator.randrange(1, TURN_DELAY), self._turn)

    def _turn(self) -> None:
        effects = self.core.turn(self.clock())
        self.world.observer.turned(self, effects)
        duration = self._delay(int(self.world.options.turn_mean * self.slowness))
        self._busy_until = self.world.scheduler.now + duration + TURN_STEPS
        steps = self.core.carry_out(effects)
        self.later(duration, lambda: self._carry_out(steps))

    def _carry_out(self, steps: Iterator[str]) -> None:
        """All frames leave at one instant, everything else has one of its own."""
        for step in steps:
            self.step(step)
            if step != "a frame leaves":
                self.later(1, lambda: self._carry_out(steps))
                return

    def dial(self, address: str) -> None:
        """See ``Driver``."""
        self.world.observer.dials(self, address)

    def expelled(self, reason: str) -> None:
        """See ``Driver``."""

        def end() -> None:
            self.crash(power_loss=False)
            self.lost = reason
            self.world.observer.ended(self, None)

        self.later(0, end)

    def leave(self) -> None:
        """See ``Driver``."""
        self.later(0, lambda: self.world.observer.removed(self))

    def info(self, event: str, /, **details: str | float) -> None:
        """What an operator would read is a line of the timeline."""
        what = " ".join(f"{name}={value}" for name, value in details.items())
        self.world.trace.note(self.name, f"{event} {what}")

    warning = error = info

    # --- Disk ---

    def fill_disk(self, room: int) -> None:
        """Somebody else's files take all space but ``room`` bytes."""
        self.world.trace.note(self.name, f"disk full but for {room} bytes")
        used = self.disk.capacity_bytes - self.disk.free_bytes()
        self.disk.capacity_bytes = used + room

    def free_disk(self) -> None:
        """There is room again."""
        self.disk.capacity_bytes = PLENTY_BYTES

    def stick_disk(self, duration: int) -> None:
        """No sync and no flush of this machine returns before so many microseconds have passed."""
        self.world.trace.note(self.name, f"disk stuck for {duration // MILLISECOND} ms")
        self._stuck_until = self.world.scheduler.now + duration

    def free_stuck_disk(self) -> None:
        """The disk answers again."""
        self._stuck_until = 0

    def _after_disk(self, mean: int, action: Action) -> None:
        """Runs ``action`` when the disk has done its work, which takes a stuck one very long."""

        def done() -> None:
            wait = self._stuck_until - self.world.scheduler.now
            if wait > 0:
                self.later(min(wait, STUCK_POLL), done)
            else:
                action()

        self.later(self._delay(mean), done)

    def sync(self, done: Callable[[], None]) -> None:
        """See ``Driver``. A sync happens at the end of the time that it takes."""

        def finish() -> None:
            writer, before = self.core.log_writer, self.core.log_writer.durable
            self.core.wal.sync()
            self.core.wal.check_invariants()
            done()
            if writer.durable > before:
                self.state_is_lost = False  # The first write of a life says it, if it is so.
            self.world.observer.synced(self, writer.durable - before)

        self._after_disk(self.world.options.sync_mean, finish)

    def flush(self, done: Callable[[], None]) -> None:
        """See ``Driver``."""
        reach = self.engine.start_flush()

        def finish() -> None:
            self.engine.finish_flush(reach)
            done()

        self._after_disk(self.world.options.flush_mean, finish)

    # --- Peers ---

    def receive(self, stream: PeerStream, payload: bytes | tuple[Envelope, ...]) -> None:
        """Something of another node has arrived."""
        if isinstance(payload, bytes):
            stream.receive(payload)
        else:
            self.core.post(Received(stream.peer.identity, payload))

    def receive_from_client(self, client: int, frame: ClientBytes) -> None:
        """Something of a client has arrived; a machine without a process refuses streams."""
        if self.clients is None:
            refuse(frame, lambda answer: self.world.network.send(self.number, client, answer))
        else:
            self.clients.receive(client, frame)
