"""Perform the network I/O and run the timers for the client's protocol state machines.

The state machines decide what to send to which node, and do no I/O themselves. This module calls
them "cores". There are two: `_core.dispatch` for requests and `_core.watch_registry` for watches. A
`Pump` object does the I/O for one core. It has one timer, and belongs to the event loop that
created it.

Code that changes the state of a core must call `Pump.flush_soon`. All pending messages are then
sent at the end of the event loop iteration, so that concurrent requests share a frame.

A core represents its stream to a node as a `Link`. Each open stream has a reader task and a writer
task, which are normally idle if the connection is a `DirectStream`.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Collection, Iterable
from contextvars import Context
from functools import partial
from threading import get_ident
from typing import Any, Protocol
from weakref import WeakSet

from google.protobuf.message import DecodeError

from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.link import Link, LinkState
from kvorum._errors import InvalidRequest, WrongLoop
from kvorum._io.channel import UNAUTHENTICATED, Connect, DirectStream, FrameStream, Stream, explain
from kvorum._io.countdown import StepCounter
from kvorum._io.login import Login
from kvorum._io.lookups import Lookups
from kvorum._io.loop_runner import background_loop
from kvorum._io.tasks import start_task
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    ClientHello,
    ServerFrame,
    ServerHello,
    WatchedFrame,
)
from kvorum_proto.net.timeouts import stepped_timeout
from kvorum_proto.wire.rules import TOKEN_EXPIRED
from kvorum_proto.wire.stream import TLS_SECONDS_MAX, StreamBroken

WIRE_VERSION = 1
HELLO_SECONDS = 2.0
"""How long to wait for a node's hello, in addition to the time that connecting took."""
OUTBOX_BYTES_MAX = 4 << 20
"""The unsent bytes for one node above which further requests wait. Such requests can time out."""
HEAD_START_CALLS = 128
"""The number of queued requests for one group at which the client sends them immediately,
instead of at the end of the event loop iteration.

The leader can then process these requests while the application creates more. Otherwise the leader
and the client would each be idle half of the time.
"""
SHUTDOWN_SECONDS = 0.1
"""How long a pump opens no connection after `Pump._wind_down`, in case the loop is closing."""
CLOSING_SECONDS = 0.5
"""How long a client that is ending waits for its last requests, such as revocations."""
STALL_SECONDS = 0.25
"""The event loop counts as stalled if a callback is later than this."""


_stream_tasks: WeakSet[asyncio.Task[None]] = WeakSet()
"""The tasks that serve the streams of all clients."""


class Core[Frame: (ServerFrame, WatchedFrame)](Protocol):
    """A protocol state machine that a `Pump` drives. `now` is the event loop's time in seconds."""

    def flush(self, now: float) -> Iterable[tuple[Link, bytes]]:
        """Return the frames to send now."""
        ...

    def links_to_open(self) -> list[Link]:
        """Return the links that the caller must open, and then report with `opened` or `broken`."""
        ...

    def wake_at(self) -> float | None:
        """Return when to call `tick` and `flush` next, or None if nothing is pending."""
        ...

    def tick(self, now: float) -> None:
        """Handle the expired deadlines and timers."""
        ...

    def stalled(self, since: float, now: float) -> None:
        """Record that the event loop was blocked from `since` to `now`."""
        ...

    def opened(self, link: Link, hello: ServerHello, now: float) -> str | None:
        """Check a node's first message. Return None to accept `link`, or the reason to close it."""
        ...

    def received(self, link: Link, frame: Frame, now: float) -> None:
        """Handle `frame`, or raise `ProtocolViolation`."""
        ...

    def is_idle(self) -> bool:
        """Return whether there is nothing to send or to wait for."""
        ...

    def broken(self, link: Link, reason: str, now: float) -> None:
        """Record that the stream to a node has ended or could not be opened."""
        ...

    def unauthenticated(self, reason: str) -> None:
        """Handle a node's rejection of the client's credentials."""
        ...


class FrameQueue:
    """The unsent frames of one link. Above `OUTBOX_BYTES_MAX`, the link is `congested`."""

    __slots__ = ("_connection", "_frames", "_link", "_size", "_wanted")

    def __init__(self, link: Link, connection: DirectStream | None = None) -> None:
        self._link = link
        # A direct connection lets `put` send a frame without the writer task.
        self._connection = connection
        self._frames: deque[bytes] = deque()
        self._size = 0
        self._wanted: asyncio.Future[None] | None = None
        link.congested = False

    def put(self, frame: bytes) -> None:
        """Send `frame` immediately if that neither blocks nor reorders, or else queue it."""
        connection = self._connection
        if connection is not None and not self._frames and not connection.is_full:
            with contextlib.suppress(StreamBroken):  # the reader reports the error
                connection.post(frame)
            return
        self._frames.append(frame)
        self._size += len(frame)
        self._link.congested = self._size > OUTBOX_BYTES_MAX
        if self._wanted is not None and not self._wanted.done():
            self._wanted.set_result(None)

    async def get(self) -> bytes:
        while not self._frames:
            self._wanted = asyncio.get_running_loop().create_future()
            await self._wanted
        frame = self._frames.popleft()
        self._size -= len(frame)
        return frame

    def clear_congestion(self) -> bool:
        """Clear `congested` if the queue has drained enough. Return whether the flag changed."""
        if self._link.congested and self._size <= OUTBOX_BYTES_MAX:
            self._link.congested = False
            return True
        return False


class Pump[Frame: (ServerFrame, WatchedFrame)]:
    """Drives one core.

    `method` names the kind of stream to open, such as "KV/Watch", and `frame` is the message type
    that nodes send on it. `background_calls` is the changing set of requests that no task awaits.
    """

    def __init__(
        self,
        core: Core[Frame],
        connect: Connect,
        method: str,
        frame: type[Frame],
        lookups: Lookups | None = None,
        background_calls: Collection[asyncio.Future[Any]] = (),
        *,
        login: Login | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.step_counter = StepCounter()
        self._thread = get_ident()
        self._context = Context()
        """An empty context, so that connections do not retain a caller's context variables, which
        may refer to the client.
        """
        self._core: Core[Frame] = core
        self._connect = connect
        self._method = method
        self._frame: type[Frame] = frame
        self._lookups = lookups
        self._background_calls = background_calls
        self._login = login
        self._presented_token = ""
        self._outboxes: dict[Link, FrameQueue] = {}
        self._tasks: dict[asyncio.Task[None], Link] = {}
        self._flush_due = self._has_head_start = False
        self._flush_due_at = 0.0
        self._ran_at = 0.0
        self._pauses = 0
        """The number of streams that are in `_wind_down` or wait for `_resume`. While it is not 0,
        no connection is opened.
        """
        self._is_stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._is_in_background = background_loop() is not None

    # --- Client interface ---

    def flush_soon(self) -> None:
        """Schedule `_flush` for the end of this event loop iteration, or raise `WrongLoop`."""
        self.check_loop()
        if not self._flush_due:
            self._flush_due = True
            self._flush_due_at = self.loop.time()
            self.loop.call_soon(self._flush, context=self._context)

    def flush_if_running(self) -> None:
        """Call `flush_soon`, unless the caller is outside the event loop, such as a coroutine that
        the garbage collector finalizes.
        """
        if get_ident() == self._thread and self.loop.is_running():
            self.flush_soon()

    def give_head_start(self) -> None:
        """Send the queued requests now (see `HEAD_START_CALLS`). Further calls in the same event
        loop iteration do nothing, so that later requests are still sent in large batches.
        """
        if not (self._has_head_start or self._is_stopped):
            self._has_head_start = True
            self._send()

    def check_loop(self) -> None:
        """Raise `WrongLoop` if the running event loop is not `self.loop`.

        `get_running_loop` costs a system call, so it is skipped if `self.loop` is known to be
        running in the current thread. That is sufficient, because a thread runs only one loop at a
        time.
        """
        if get_ident() != self._thread or not self.loop.is_running():
            if asyncio.get_running_loop() is not self.loop:
                raise WrongLoop(
                    "this client is bound to another event loop, which is not closed; create one "
                    "client for each loop"
                )
            self._thread = get_ident()

    def stop(self) -> list[asyncio.Task[None]]:
        """Stop all streams permanently, and return their cancelled tasks to await."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        return list(self._tasks)

    # --- Event loop callbacks ---

    def _flush(self) -> None:
        """Send the pending frames, open and close streams, and schedule the next wake-up."""
        self._flush_due = self._has_head_start = False
        if self._is_stopped:
            return
        self._check_for_stall(self._flush_due_at)
        self._send()
        for task, link in self._tasks.items():
            if link.unwanted:
                task.cancel()
        if not self._pauses:
            self._open_links()
        self._set_timer()

    def _open_links(self) -> None:
        for link in self._core.links_to_open():
            name = f"kvorum {self._method} {link.address}"
            task = start_task(self._serve(link), name=name)
            self._tasks[task] = link
            task.add_done_callback(self._tasks.pop)
            _stream_tasks.add(task)
        if self._lookups is not None:
            # DNS lookups have no timer of their own, so they start only during a flush.
            self._lookups.begin()

    def _present_token(self, token: str) -> None:
        """Send a renewed token on all streams, which would end when the old one expires.

        A lock holder would then lack its standby connections, possibly during a failover.
        """
        self._presented_token = token
        frame = ClientFrame(token=token).SerializeToString()  # also a valid WatchFrame
        for link, outbox in self._outboxes.items():
            if link.state is LinkState.READY:
                outbox.put(frame)

    def _send(self) -> None:
        if self._login is not None and self._login.renewed_token != self._presented_token:
            self._present_token(self._login.renewed_token)
        for link, frame in self._core.flush(self.loop.time()):
            self._outboxes[link].put(frame)

    def _set_timer(self) -> None:
        wake = self._core.wake_at()
        if wake is None:
            return
        if self._timer is not None:
            # A timer that fires too early is harmless, so consecutive calls can share one.
            if self._timer_at <= wake:
                return
            self._timer.cancel()
        self._timer = self.loop.call_at(wake, self._wake)
        self._timer_at = wake

    def _wake(self) -> None:
        self._timer = None
        self._check_for_stall(self._timer_at)
        self._core.tick(self.loop.time())
        self._flush()

    def _check_for_stall(self, due_at: float) -> None:
        """Report a stall to the core if the running callback was due much earlier, at `due_at`."""
        now = self.loop.time()
        since = max(due_at, self._ran_at)  # a stall before `_ran_at` was reported already
        self._ran_at = now
        if now - since > STALL_SECONDS:
            self._core.stalled(since, now)

    async def _wind_down(self, connection: DirectStream | None) -> None:
        """Handle the cancellation of a stream's task by the application.

        `asyncio.run` cancels all tasks once, waits for them, and closes the loop. Cancelled lock
        holders and waiters then revoke their leases. `connection` stays open briefly for those
        requests. No new connection is opened, because `asyncio.run` would not wait for its task,
        and the pending task would be destroyed with a warning.
        """
        self._pauses += 1
        try:
            if connection is not None:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CLOSING_SECONDS):
                        await self._wait_for_cleanup()
        finally:
            if not self.loop.is_closed():
                self.loop.call_later(SHUTDOWN_SECONDS, self._resume)

    async def _wait_for_cleanup(self) -> None:
        tasks = [task for task in asyncio.all_tasks() if task not in _stream_tasks]
        if cancelled := [task for task in tasks if task.cancelling()]:
            await asyncio.wait(cancelled)
        if self._background_calls:
            await asyncio.wait(list(self._background_calls))

    def _resume(self) -> None:
        if any(task in _stream_tasks and task.cancelling() for task in asyncio.all_tasks()):
            self.loop.call_later(SHUTDOWN_SECONDS, self._resume)  # another stream is winding down
            return
        self._pauses -= 1
        self._flush()

    # --- One link ---

    async def _serve(self, link: Link) -> None:
        """Open `link`, and report its hello, its frames and its end to the core."""
        reason = "the client closed the stream"
        is_unauthenticated = False
        stream = self._connect(link.address, self._method)
        connection: DirectStream | None = None
        writer: asyncio.Task[None] | None = None
        try:
            first = self._frame.FromString(await self._exchange_hellos(stream))
            if not first.HasField("hello"):
                raise ProtocolViolation("the node's first message was not a handshake")
            if problem := self._core.opened(link, first.hello, self.loop.time()):
                reason = problem
                return
            connection = stream.connection if isinstance(stream, Stream) else None
            outbox = self._outboxes[link] = FrameQueue(link, connection)
            writer = start_task(self._write(stream, outbox))
            self.flush_soon()
            if connection is not None:
                connection.deliver_to(partial(self._receive, link))
            while True:
                self._receive(link, await stream.read())
        except StreamBroken as broken:
            reason = explain(broken)
            is_unauthenticated = broken.status == UNAUTHENTICATED
            if link.state is LinkState.READY and TOKEN_EXPIRED in reason:
                link.unwanted = True  # not a failure, so log no warning
                if not is_unauthenticated:
                    # Later timeouts report this reason, and must not blame the token.
                    reason = "was disconnected for a routine token renewal"
        except TimeoutError:
            reason = "did not complete the handshake in time"
        except (DecodeError, ProtocolViolation, InvalidRequest) as violation:
            reason = f"violated the protocol: {violation}"
        except asyncio.CancelledError:
            if not (self._is_stopped or link.unwanted):
                await self._wind_down(connection)
            raise
        finally:
            if connection is not None:
                connection.deliver_to(None)
            # The loop is closed if the garbage collector finalizes a task that was never cancelled.
            if not self.loop.is_closed():
                if link.state in (LinkState.OPENING, LinkState.READY):
                    self._core.broken(link, reason, self.loop.time())
                if is_unauthenticated:
                    self._core.unauthenticated(reason)
                self.flush_soon()
                if writer is not None:
                    writer.cancel()
                await stream.close()

    async def _exchange_hellos(self, stream: FrameStream) -> bytes:
        """Connect, and return the node's first frame. Raise TimeoutError or `StreamBroken`."""
        started_at = self.loop.time()
        # The hello has no cluster id; the core checks the node's before sending requests.
        hello = ClientHello(wire_version=WIRE_VERSION)
        async with stepped_timeout(TLS_SECONDS_MAX):
            await stream.write(ClientFrame(hello=hello).SerializeToString())
        # A slow connect indicates a busy node, and another attempt would add to its load.
        async with stepped_timeout(HELLO_SECONDS + self.loop.time() - started_at):
            return await stream.read()

    def _receive(self, link: Link, data: bytes) -> None:
        frame = self._frame.FromString(data)
        self._core.received(link, frame, self.loop.time())
        # In an application's loop, this flush also sends the request that follows a response. The
        # next request of a blocking client comes later, from another thread.
        may_skip = self._is_in_background and self._core.is_idle()
        has_hello = frame.HasField("hello")
        if not may_skip or link.unwanted or has_hello:
            self.flush_soon()
        if has_hello and frame.hello.token and self._login is not None:
            self._login.replace_token(frame.hello.token, frame.hello.token_seconds)

    async def _write(self, stream: FrameStream, outbox: FrameQueue) -> None:
        """Write the frames of `outbox` until the stream breaks, which the reading task reports."""
        with contextlib.suppress(StreamBroken):
            while True:
                await stream.write(await outbox.get())
                if outbox.clear_congestion():
                    self.flush_soon()
