"""A simulated client process that runs the real ``AsyncClient`` on a virtual event loop.

A process has a network endpoint, its own event loop (``virtual_loop.py``) and streams
(``streams.py``). It can be *paused*, as by SIGSTOP: its code stops while time passes, the kernel
still acknowledges frames, and the process reads them first when it resumes. Its machine can be
*suspended*: the kernel and the loop's clock stop too. It can be *killed*, which resets its streams.
Network partitions also affect it.

A process runs a coroutine, its *program*, and implements ``SimulatedClient``. The program calls
:meth:`Process.wait_for_next_step` before each *act* (unit of work). Acts count against a budget, so
a run can request a number of acts and wait for them.

A killed process leaves suspended coroutines, whose ``finally`` clauses Python would run at an
arbitrary garbage collection. :meth:`Process.cancel_tasks` runs them at a known time on an isolated
scheduler.
"""

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from kvorum._client import AsyncClient
from kvorum._core.link import Link
from kvorum._core.rollbacks import RollbackGuard
from kvorum._errors import KvorumError
from kvorum._io.environment import Environment
from kvorum._kv.leases.lease_keeper import POLL_SECONDS
from kvorum_proto.kv_pb2 import Replies
from kvorum_proto.wire.stream import StreamBroken
from tests.simulator.checks.checkers import Violation, require
from tests.simulator.world.frames import ClientBytes, Frame
from tests.simulator.world.network import Network
from tests.simulator.world.scheduler import SECOND, Scheduler
from tests.simulator.world.streams import Stream, StreamFrame, send_reset
from tests.simulator.world.trace import Trace
from tests.simulator.world.virtual_loop import PASS_MAX, VirtualLoop

KEEPALIVE = 1 * SECOND
UNCONFIRMED_MAX = 16
"""The number of unacknowledged frames above which a writer waits."""
CLEANUP_TIME = 600 * SECOND
"""The time allowed for the tasks of a killed process to finish after cancellation."""


class ProcessStream:
    """A ``FrameStream`` of the library over the simulated network.

    As with gRPC, a write takes at least one pass of the loop, and a read or write that is cancelled
    ends the stream.
    """

    def __init__(self, process: Process, address: str, method: str) -> None:
        self._process = process
        self._address = address
        self._node = process.nodes[address]
        self._arrived: deque[bytes] = deque()
        self._reason = ""
        self._changed = asyncio.Event()
        self._stream = process.open_stream(
            self._node, self._deliver, self._break, watches=method == "KV/Watch"
        )

    def _deliver(self, data: bytes) -> None:
        if self._process.nodes[self._address] != self._node:
            self._stream.close()
            self._break("the address was reassigned during the connection attempt")
            return
        self._arrived.append(data)
        self._changed.set()

    def _break(self, reason: str) -> None:
        self._reason = self._reason or reason
        self._changed.set()

    async def write(self, frame: bytes) -> None:
        """See ``FrameStream``."""
        if self._stream.is_open:
            self._stream.send(frame)
        try:
            await asyncio.sleep(0)
            while self._stream.is_open and self._stream.unconfirmed > UNCONFIRMED_MAX:
                await asyncio.sleep(0.001)
        except asyncio.CancelledError:
            await self.close()
            raise
        if self._reason:
            raise StreamBroken(self._reason)

    async def read(self) -> bytes:
        """See ``FrameStream``."""
        try:
            while not self._arrived:
                if self._reason:
                    raise StreamBroken(self._reason)
                self._changed.clear()
                await self._changed.wait()
        except asyncio.CancelledError:
            await self.close()
            raise
        return self._arrived.popleft()

    async def close(self) -> None:
        """Close the stream."""
        self._process.close_stream(self._stream)
        self._break("the stream was closed")


class CheckedRollbackGuard(RollbackGuard):
    """Fails the simulation if a client reports a rollback that the scenario has not caused."""

    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process = process

    def check(self, link: Link, replies: Replies) -> None:
        super().check(link, replies)
        is_false = bool(self.error) and not self._process.may_see_rollback
        self._process.require(not is_false, f"without a rollback, {self.error}")


class ProcessClient(AsyncClient):
    """An ``AsyncClient`` that uses the streams, clock and random generator of a process."""

    def __init__(self, process: Process, endpoints: list[str], **options: Any) -> None:
        self._environment = Environment(
            connect=process.connect,
            clock=process.loop.boot_time,
            randomness=process.generator,
            process=lambda: "simulated process",
        )
        super().__init__(endpoints, **options)
        self._caller.dispatcher.rollbacks = CheckedRollbackGuard(process)


Program = Callable[["Process"], Coroutine[Any, Any, None]]


class Process:
    """A simulated client process. `nodes` maps addresses to endpoints."""

    def __init__(
        self,
        endpoint: int,
        program: Program,
        *,
        scheduler: Scheduler,
        network: Network[Frame],
        nodes: dict[str, int],
        trace: Trace,
        generator: random.Random,
        think_mean: int,
        clock_rate: float = 1.0,
        first_stream: int = 1,
        follower_reads: bool = False,
    ) -> None:
        self.endpoint = endpoint
        self.nodes = nodes
        self.generator = generator
        self.loop = VirtualLoop(scheduler, generator, rate=clock_rate)  # type: ignore[abstract]
        self.alive = True
        self.paused = False
        self.suspended = False
        self.kernel_runs = False
        """Whether frames are still received and acknowledged during this suspension."""
        self.reads = 1.0
        self.budget = 0
        self.completed = 0
        self.unknown = 0
        self.failed = 0
        self.faults_stopped = False
        self.over = False
        self.may_see_rollback = False
        self._follower_reads = follower_reads
        self._program = program
        self._scheduler = scheduler
        self._network = network
        self._trace = trace
        self._think_mean = think_mean
        self._streams: dict[int, Stream] = {}
        self._last_stream = first_stream - 1
        self._main: asyncio.Task[None] | None = None
        self.acts = 0
        """The number of workload steps in progress."""
        self._awake_at = 0

    @property
    def name(self) -> str:
        """The name used in the trace."""
        return f"c{self.endpoint}"

    def note(self, what: str) -> None:
        """Add a line to the timeline."""
        self._trace.note(self.name, what)

    def require(self, condition: bool, message: str) -> None:
        """Raise Violation unless `condition` holds.

        The violation also ends the simulation, without waiting for the caller's cleanup code.
        """
        if not condition:
            violation = Violation(message)
            self.loop.report_error(violation)
            raise violation

    # --- Lifecycle ---

    def start(self) -> None:
        """Start the program."""
        self._main = self.loop.create_task(self._program(self), name=self.name)
        self._main.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.result()
        elif task is self._main:
            require(not self.alive, f"the program of {self.name} ended with a CancelledError")

    def pause(self) -> None:
        """Pause the process, like SIGSTOP."""
        self.note("pause")
        self.paused = True
        self.loop.pause()

    def suspend(self, *, is_frozen: bool = False) -> None:
        """Suspend the machine until :meth:`resume`, so that it acknowledges nothing.

        With `is_frozen`, all of its clocks stop, as in a frozen virtual machine. The process then
        cannot detect that time has passed.
        """
        self.note("freeze" if is_frozen else "suspend")
        self.paused = self.suspended = True
        self.loop.suspend(is_frozen=is_frozen)

    def resume(self) -> None:
        """Resume a paused or suspended process."""
        if self.suspended:
            self.suspended = self.kernel_runs = False
            self._awake_at = self._scheduler.now + int(POLL_SECONDS * SECOND) + PASS_MAX
        self.note("resume")
        self.paused = False
        self.loop.resume()

    def kill(self) -> None:
        """Kill the process, like SIGKILL. Its streams close without any other message."""
        self.note("killed")
        self._end()

    def _end(self) -> None:
        self.alive = False
        self.loop.pause()
        for stream in list(self._streams.values()):
            self.close_stream(stream)

    def cancel_tasks(self) -> bool:
        """Cancel the remaining tasks. Return False if they do not finish in time."""
        self._end()
        cleanup_scheduler = Scheduler()
        cleanup_scheduler.now = self._scheduler.now
        self.loop.run_detached(cleanup_scheduler)
        end = cleanup_scheduler.now + CLEANUP_TIME
        while cleanup_scheduler.now < end and (pending := self.loop.pending_tasks()):
            for task in pending:
                task.cancel()
            cleanup_scheduler.run(until=cleanup_scheduler.now + SECOND)
        self.loop.lost_errors()
        return not self.loop.pending_tasks()

    @property
    def is_awake(self) -> bool:
        """Whether the process is running, has no overdue work and has detected any suspend."""
        is_late = self.loop.is_late or self._scheduler.now < self._awake_at
        return self.alive and not self.paused and not is_late

    # --- Acts ---

    async def wait_for_next_step(self) -> bool:
        """Wait until another workload step may start. Return False if the run is over."""
        while not self.over:
            pause = self.generator.expovariate(1 / self._think_mean) / SECOND
            await asyncio.sleep(min(pause, 0.05) if self.faults_stopped else pause)
            if self.budget:
                self.budget -= 1
                return True
        return False

    @contextlib.contextmanager
    def acting(self) -> Iterator[None]:
        """Return a context manager that runs its block as one step of the workload.

        The step is counted in ``completed``, or in ``failed`` if the block raises KvorumError or
        TimeoutError. These errors are suppressed. Once fault injection has stopped, a failed step
        is refunded to ``budget``, so that the workload runs another one.
        """
        self.acts += 1
        try:
            yield
            self.completed += 1
        except KvorumError, TimeoutError:
            self.failed += 1
            self.budget += self.faults_stopped
        finally:
            self.acts -= 1

    def begin(self, act: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run the workload step `act` in a new task, and return the task.

        ``acts``, the number of steps in progress, includes the step even before the task starts.
        """
        self.acts += 1
        task = self.loop.create_task(self._finish(act))
        task.add_done_callback(self._ended)
        return task

    async def _finish(self, act: Coroutine[Any, Any, None]) -> None:
        self.acts -= 1  # acting() counts it from here on.
        with self.acting():
            await act

    @property
    def now(self) -> int:
        """Microseconds since the start of the run."""
        return self._scheduler.now

    @property
    def idle(self) -> bool:
        """Whether no workload step is in progress or left to start."""
        return not self.alive or (self.budget == 0 and not self.acts)

    def describe(self) -> str:
        """Describe the pending workload steps and tasks."""
        return (
            f"{self.budget} steps to start, {self.acts} in progress, tasks: "
            f"{self.loop.pending_tasks()}"
        )

    @property
    def has_ended(self) -> bool:
        """Whether the program has finished or was killed."""
        return not self.alive or (self._main is not None and self._main.done())

    def check_end(self) -> None:
        """Raise Violation if the finished program left tasks or unretrieved exceptions."""
        if self.alive:
            pending = self.loop.pending_tasks()
            require(
                not pending, f"{self.name} has exited but these tasks are still running: {pending}"
            )
            lost = self.loop.lost_errors()
            require(not lost, f"{self.name} has exceptions that were never retrieved: {lost}")

    # --- Streams ---

    def client(self, **options: Any) -> AsyncClient:
        """Return a client that knows a random subset of the cluster's addresses."""
        addresses = list(self.nodes)
        known = self.generator.sample(addresses, self.generator.randrange(1, len(addresses) + 1))
        if self._follower_reads:
            balancing = self.generator.choice(("sticky", "round_robin", "least_loaded"))
            options = {"follower_reads": True, "balancing": balancing} | options
        return ProcessClient(self, known, **options)

    def connect(self, address: str, method: str) -> ProcessStream:
        """Open a stream for the client library."""
        return ProcessStream(self, address, method)

    def open_stream(
        self,
        node: int,
        deliver: Callable[[bytes], None],
        broken: Callable[[str], None],
        *,
        watches: bool = False,
        is_http2: bool = False,
    ) -> Stream:
        """Open a stream to a node. A dead process gets a broken stream."""
        self._last_stream += 1
        number = self._last_stream

        def lost(reason: str) -> None:
            del self._streams[number]
            broken(reason)

        stream = Stream(
            number=number,
            scheduler=self._scheduler,
            transmit=lambda frame: self._transmit(node, frame),
            deliver=deliver,
            broken=lost,
            watches=watches,
            is_http2=is_http2,
            is_open=self.alive,
        )
        if self.alive:
            self._streams[number] = stream
            self._scheduler.after(KEEPALIVE, lambda: self._keep_alive(stream))
        else:
            broken("the process is dead")
        return stream

    def _keep_alive(self, stream: Stream) -> None:
        if stream.is_open:
            stream.send(b"")
            self._scheduler.after(KEEPALIVE, lambda: self._keep_alive(stream))

    def close_stream(self, stream: Stream) -> None:
        """Close a stream. This is idempotent."""
        stream.close()
        self._streams.pop(stream.number, None)

    def _transmit(self, node: int, frame: StreamFrame) -> None:
        if not self.suspended or self.kernel_runs:
            self._network.send(self.endpoint, node, frame)

    def receive(self, source: int, frame: ClientBytes) -> None:
        """Handle a stream frame, and reject it if the stream is unknown."""
        assert isinstance(frame, StreamFrame), "a client process must receive only stream frames"
        if self.suspended and not self.kernel_runs:
            return
        stream = self._streams.get(frame.stream)
        if stream is None:
            send_reset(frame, lambda response: self._network.send(self.endpoint, source, response))
        else:
            stream.receive(frame)
