"""Sockets and clock for a core: the asyncio shell of the client.

A *core* decides what is sent where: the dispatcher for calls (``_core.dispatch``), another object
for watches (``_core.watch_registry``). Who asks a core for something says ``flush_soon``; one
callback at the end of the loop pass sends what the pass has gathered, so that concurrent calls
share a frame. Each open link has one task that reads and one that writes, which only wait where a
connection takes and gives frames without them; one timer serves a core. A pump belongs to the event
loop it was made in.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable
from functools import partial
from threading import get_ident
from typing import Generic, Protocol, TypeVar

from google.protobuf.message import DecodeError

from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.link import Link, LinkState
from kvorum._errors import InvalidRequest, WrongLoop
from kvorum._io.channel import UNAUTHENTICATED, Connect, FrameStream, Stream, explain
from kvorum._io.lookups import Lookups
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    ClientHello,
    ServerFrame,
    ServerHello,
    WatchedFrame,
)
from kvorum_proto.wire.stream import Stream as Connection
from kvorum_proto.wire.stream import StreamBroken

WIRE_VERSION = 1
OPENING_SECONDS = 2.0
OUTBOX_BYTES_MAX = 4 << 20
"""A link with more unwritten gets nothing until its node reads: what is to be sent waits in the
core, where deadlines find it."""
HEAD_START_CALLS = 128
"""So many calls for one group do not wait for the end of the loop pass: its leader works on them
while the program makes more. Else the two would take turns, and each be idle half of the time."""
STALL_SECONDS = 0.25
"""A loop that comes back so late has stood still: it had other things to do, or too many."""

Frame = TypeVar("Frame", ServerFrame, WatchedFrame)
Frame_contra = TypeVar("Frame_contra", ServerFrame, WatchedFrame, contravariant=True)


class Core(Protocol[Frame_contra]):
    """What a pump drives. ``now`` is the time of the event loop, seconds."""

    def flush(self, now: float) -> Iterable[tuple[Link, bytes]]:
        """The frames to write now."""
        ...

    def links_to_open(self) -> list[Link]:
        """The endpoints to dial now; each is answered with ``opened`` or ``broken``."""
        ...

    def wake_at(self) -> float | None:
        """When ``tick`` and ``flush`` are due if nothing happens before; None = never."""
        ...

    def tick(self, now: float) -> None:
        """Time has passed."""
        ...

    def stalled(self, since: float, now: float) -> None:
        """Nothing could be sent or heard meanwhile, because of this program."""
        ...

    def opened(self, link: Link, hello: ServerHello, now: float) -> str:
        """A node has said hello; not empty: why its stream must be dropped."""
        ...

    def received(self, link: Link, frame: Frame_contra, now: float) -> None:
        """A frame came. Raises ProtocolViolation when it cannot be an answer."""
        ...

    def broken(self, link: Link, reason: str, now: float) -> None:
        """A stream ended, or could not be opened."""
        ...

    def unknown(self, reason: str) -> None:
        """A node that has just been dialled does not know who we are, and no other would."""
        ...


class FrameQueue:
    """Frames on their way to one stream. A link with too many unwritten bytes is *congested*.

    They wait for a task to write them, unless there is a ``connection`` that takes them at once.
    """

    __slots__ = ("_connection", "_frames", "_link", "_size", "_wanted")

    def __init__(self, link: Link, connection: Connection | None = None) -> None:
        self._link = link
        self._connection = connection
        self._frames: deque[bytes] = deque()
        self._size = 0
        self._wanted: asyncio.Future[None] | None = None
        link.congested = False

    def put(self, frame: bytes) -> None:
        """Sends a frame, or queues it."""
        connection = self._connection
        if connection is not None and not self._frames and not connection.is_full:
            with contextlib.suppress(StreamBroken):  # who reads will say why
                connection.post(frame)
            return
        self._frames.append(frame)
        self._size += len(frame)
        self._link.congested = self._size > OUTBOX_BYTES_MAX
        if self._wanted is not None and not self._wanted.done():
            self._wanted.set_result(None)

    async def get(self) -> bytes:
        """The next frame; waits for one."""
        while not self._frames:
            self._wanted = asyncio.get_running_loop().create_future()
            await self._wanted
        frame = self._frames.popleft()
        self._size -= len(frame)
        return frame

    def relieved(self) -> bool:
        """Whether the link was congested and is no longer."""
        if self._link.congested and self._size <= OUTBOX_BYTES_MAX:
            self._link.congested = False
            return True
        return False


class Pump(Generic[Frame]):
    """Drives a core on the running event loop, over streams that ``connect`` opens to ``method``.

    ``frame`` is the type of what the nodes send. Names are looked up while the core is at work.
    """

    def __init__(
        self,
        core: Core[Frame],
        connect: Connect,
        method: str,
        frame: type[Frame],
        lookups: Lookups | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self._thread = get_ident()
        self._core: Core[Frame] = core
        self._connect = connect
        self._method = method
        self._frame: type[Frame] = frame
        self._lookups = lookups
        self._outboxes: dict[Link, FrameQueue] = {}
        self._tasks: dict[asyncio.Task[None], Link] = {}
        self._flush_due = self._has_head_start = False
        self._flush_due_at = 0.0
        self._ran_at = 0.0
        self._is_stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    # --- What the client asks ---

    def flush_soon(self) -> None:
        """The core may have something to send: looks at the end of this loop pass.

        Raises WrongLoop on another event loop.
        """
        self.check_loop()
        if not self._flush_due:
            self._flush_due, self._flush_due_at = True, self.loop.time()
            self.loop.call_soon(self._flush)

    def give_head_start(self) -> None:
        """Sends at once what has gathered, unless that was done in this loop pass: the rest makes
        large frames.
        """
        if not (self._has_head_start or self._is_stopped):
            self._has_head_start = True
            self._send()

    def check_loop(self) -> None:
        """Raises WrongLoop when another event loop runs than that of the pump.

        Asking asyncio for it takes a system call. A thread runs one loop at a time, so mostly it is
        enough that ours runs, and in this thread.
        """
        if get_ident() != self._thread or not self.loop.is_running():
            if asyncio.get_running_loop() is not self.loop:
                raise WrongLoop(
                    "this client lives on another event loop, which is not closed; make one for "
                    "each loop"
                )
            self._thread = get_ident()

    def stop(self) -> list[asyncio.Task[None]]:
        """Ends all streams and opens no more; the tasks that are still at it."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        return list(self._tasks)

    # --- The loop ---

    def _flush(self) -> None:
        """Sends everything that may leave, opens and ends streams, sets the timer."""
        self._flush_due = self._has_head_start = False
        if self._is_stopped:
            return
        core = self._core
        self._look_at_clock(self._flush_due_at)
        self._send()
        for task, link in self._tasks.items():
            if link.unwanted:
                task.cancel()
        for link in core.links_to_open():
            name = f"kvorum {self._method} {link.address}"
            task = self.loop.create_task(self._serve(link), name=name)
            self._tasks[task] = link
            task.add_done_callback(self._tasks.pop)
        if self._lookups is not None:
            self._lookups.begin()
        self._set_timer()

    def _send(self) -> None:
        for link, frame in self._core.flush(self.loop.time()):
            self._outboxes[link].put(frame)

    def _set_timer(self) -> None:
        wake = self._core.wake_at()
        if self._timer is not None:
            if wake is not None and self._timer_at <= wake:
                return
            self._timer.cancel()
            self._timer = None
        if wake is not None:
            self._timer = self.loop.call_at(wake, self._wake)
            self._timer_at = wake

    def _wake(self) -> None:
        self._timer = None
        self._look_at_clock(self._timer_at)
        self._core.tick(self.loop.time())
        self._flush()

    def _look_at_clock(self, due_at: float) -> None:
        """Tells the core when the loop has not run for long, though something was due."""
        now, since = self.loop.time(), max(due_at, self._ran_at)
        self._ran_at = now
        if now - since > STALL_SECONDS:
            self._core.stalled(since, now)

    # --- One link ---

    async def _serve(self, link: Link) -> None:
        """Opens a stream and lives with it until it breaks; always reports back."""
        reason = "the client gave up the stream"
        is_unknown = False
        stream = self._connect(link.address, self._method)
        connection: Connection | None = None
        writer: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(OPENING_SECONDS):
                # Names no cluster: the core compares that of the node before it sends anything.
                hello = ClientHello(wire_version=WIRE_VERSION)
                await stream.write(ClientFrame(hello=hello).SerializeToString())
                first = self._frame.FromString(await stream.read())
            if not first.HasField("hello"):
                raise ProtocolViolation("did not begin with a hello")
            reason = self._core.opened(link, first.hello, self.loop.time())
            if reason:
                return
            connection = stream.connection if isinstance(stream, Stream) else None
            outbox = self._outboxes[link] = FrameQueue(link, connection)
            writer = self.loop.create_task(self._write(stream, outbox))
            self.flush_soon()
            if connection is not None:
                connection.deliver_to(partial(self._take, link))
            while True:
                self._take(link, await stream.read())
        except StreamBroken as broken:
            reason = explain(broken)
            is_unknown = broken.status == UNAUTHENTICATED
        except TimeoutError:
            reason = f"did not say hello within {OPENING_SECONDS:g} s"
        except (DecodeError, ProtocolViolation, InvalidRequest) as violation:
            reason = f"does not speak this client's protocol: {violation}"
        finally:
            if connection is not None:
                connection.deliver_to(None)
            if not self.loop.is_closed():  # else it ended without cancelling this task
                if link.state in (LinkState.OPENING, LinkState.READY):
                    self._core.broken(link, reason, self.loop.time())
                if is_unknown:
                    self._core.unknown(reason)
                self.flush_soon()
                if writer is not None:
                    writer.cancel()
                await stream.close()

    def _take(self, link: Link, data: bytes) -> None:
        """Hands a frame to the core."""
        self._core.received(link, self._frame.FromString(data), self.loop.time())
        self.flush_soon()

    async def _write(self, stream: FrameStream, outbox: FrameQueue) -> None:
        """Writes frames until the stream breaks; the reader then says why."""
        with contextlib.suppress(StreamBroken):
            while True:
                await stream.write(await outbox.get())
                if outbox.relieved():
                    self.flush_soon()
