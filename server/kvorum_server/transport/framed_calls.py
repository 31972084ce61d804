"""Serves calls that use the frame protocol. Each call has its own connection."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import NoReturn

from kvorum_proto.command_pb2 import Error
from kvorum_proto.wire.relay import PEER_RELAY, RELAY
from kvorum_proto.wire.stream import (
    END,
    HEAD,
    MESSAGE_BYTES_MAX,
    SLOW_READER_MS_MAX,
    UNACKNOWLEDGED_MS_MAX,
    Stream,
    StreamBroken,
)
from kvorum_server.transport.call_guard import Authorize, status_of
from kvorum_server.transport.connection import Connection
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.protocol_detector import Opening
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Aborted, Status
from kvorum_server.transport.tls_policy import PEER_SERVICE
from kvorum_server.transport.waiting import wait_for_any

type Handler = Callable[[ServicerContext], Awaitable[None]]

BACKUP_METHODS = ("Cluster/Backup", RELAY, PEER_RELAY)
"""The methods that may carry a backup."""
UNREAD_SECONDS_MAX = 3600.0
"""How long a backup may stay unread. A client reads one partition after another, so this must also
cover the time to copy all other partitions.
"""


class FramedCall:
    """The ``ServicerContext`` of the frame protocol.

    `answered` is called before the first response. `recheck` authorizes the caller again.
    """

    def __init__(
        self,
        stream: Stream,
        caller: RemoteCaller,
        answered: Callable[[], None],
        recheck: Callable[[], Error | None],
    ) -> None:
        self.caller = caller
        self._stream = stream
        self._answered: Callable[[], None] | None = answered
        self._recheck = recheck
        self.deliver_to = stream.deliver_to
        self.peer = stream.peer
        self.round_trip_seconds = stream.round_trip_seconds

    async def read(self) -> bytes | None:
        """Return the next frame, or None at the end. Abort if the caller has lost its access."""
        frame = await self._stream.read()
        if frame is not None and (error := self._recheck()):
            await self.abort(status_of(error), error.message)
        return frame

    async def write(self, frame: bytes, /) -> None:
        """Send `frame`, and wait if the write buffer is full."""
        self._report_accepted()
        await self._stream.write(frame)

    def post(self, frame: bytes, /) -> None:
        self._report_accepted()
        self._stream.post(frame)

    def _report_accepted(self) -> None:
        """Call `answered` once. A response shows that the handler has accepted the call."""
        if self._answered is not None:
            answered, self._answered = self._answered, None
            answered()

    @property
    def is_full(self) -> bool:
        return self._stream.is_full

    async def abort(self, code: Status, details: str, /) -> NoReturn:
        self._stream.end(code.name, details)
        raise Aborted(details)


class FrameServer:
    """Selects the handler of each call by its method name, such as ``KV/Session``."""

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        frame_bytes_max: int,
        spawn: Callable[[Coroutine[None, None, None]], object],
        authorize: Authorize,
    ) -> None:
        self.handlers = handlers
        self._authorize = authorize
        self._frame_bytes_max = frame_bytes_max
        self._spawn = spawn

    def serve(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> Stream:
        """Start serving a connection. `rest` holds the bytes received after `opening`."""
        # The first frame is incomplete only if the call must be rejected. One possible reason is a
        # frame above MESSAGE_BYTES_MAX, which the stream rejects only if created with that limit.
        is_complete = _is_complete(rest)
        if is_complete:
            connection.cancel_timeout()
        stream = Stream(
            frame_bytes_max=self._frame_bytes_max if is_complete else MESSAGE_BYTES_MAX,
            unacknowledged_ms_max=_unacknowledged_ms_max(opening.method),
        )
        transport.set_protocol(stream)
        stream.connection_made(transport)
        stream.data_received(rest)
        self._spawn(self._serve(connection, stream, opening))
        return stream

    async def _serve(self, connection: Connection, stream: Stream, opening: Opening) -> None:
        """Authorize the call on `stream` and run its handler. Close the stream when the caller has
        received the end of the response.
        """
        caller = connection.calls(opening.token)
        # True is `is_recheck` of `CallGuard.authorize`.
        recheck = partial(self._authorize, opening.method, caller, True)
        call = FramedCall(stream, caller, partial(connection.served, opening.method), recheck)
        try:
            with contextlib.suppress(Aborted, StreamBroken):
                if reason := connection.check_tls(opening.method):
                    await call.abort(Status.UNAUTHENTICATED, reason)
                # An unknown method skips authorization, because a newer client needs the status
                # UNIMPLEMENTED to detect that this node lacks the method.
                is_known = opening.method in self.handlers
                if is_known and (error := self._authorize(opening.method, call.caller)):
                    await call.abort(status_of(error), error.message)
                await self._handle(stream, call, opening.method)
                if opening.method in BACKUP_METHODS:
                    # Closing would discard the chunks that a paused client has yet to receive.
                    stream.end()
                    await wait_for_any(stream.lost, timeout=UNREAD_SECONDS_MAX)
            await stream.leave()
        finally:
            await stream.close()

    async def _handle(self, stream: Stream, call: FramedCall, method: str) -> None:
        """Run the handler of `method` until it returns or the connection is lost."""
        handler = self.handlers.get(method)
        if handler is None:
            await call.abort(
                Status.UNIMPLEMENTED, f"this node does not implement the method {method!r}"
            )
        handling = asyncio.ensure_future(handler(call))
        try:
            await wait_for_any(handling, stream.lost)
        finally:
            handling.cancel()
            await asyncio.wait((handling,))
        try:
            if not handling.cancelled():
                handling.result()
        finally:
            del handling  # its exception refers to this frame, which would form a cycle


def _unacknowledged_ms_max(method: str) -> int:
    """Return the TCP_USER_TIMEOUT for a connection that calls `method`."""
    if method in BACKUP_METHODS:
        return 0  # the system's default, which keeps a paused reader while its host responds
    return UNACKNOWLEDGED_MS_MAX if method.startswith(PEER_SERVICE) else SLOW_READER_MS_MAX


def _is_complete(frame: bytes) -> bool:
    if len(frame) < HEAD.size:
        return False
    # The header is the frame's length, in which the bit END marks the end of the stream.
    size: int = HEAD.unpack_from(frame)[0] & ~END
    return len(frame) >= HEAD.size + size
