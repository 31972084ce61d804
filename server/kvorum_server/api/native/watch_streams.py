"""Serves the streams on which clients receive watch events. This module does no I/O itself.

One stream carries all watches of a client, across groups. Events are sent in messages of about
FRAME_BYTES_MAX bytes. Each message is built only after the previous one is written. An event that
is queued for many watches is therefore encoded and kept in memory only once.

The streams share ``replies_bytes_max`` bytes of queue space. If a slow client fills its share, its
watches are paused. They later resume from the stored history, so no events are lost. A stream is
never closed for being slow, but a watch fails if the history it needs has been compacted.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.kv_pb2 import EncodedWatchedFrame, EncodedWatchEvents, WatchCreate, WatchFrame
from kvorum_server.api.native.client_streams import (
    CONGESTION_DIVISOR,
    FRAME_BYTES_MAX,
    BadFrame,
    ClientStream,
    ClientStreams,
    check_length,
    check_size,
)
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Watched, WatchesRequested
from kvorum_server.transport.remote_caller import RemoteCaller

OVERHEAD_BYTES: Final = 16
"""An estimate of a frame's bytes per watch, in addition to the encoded events."""


class WatchStream(ClientStream[Watched]):
    __slots__ = ("_all", "_newest")

    def __init__(
        self, all_streams: WatchStreams, streams: ClientStreams, caller: RemoteCaller
    ) -> None:
        super().__init__(streams, caller)
        self._all = all_streams
        self._newest = 0
        """The highest watch id that the client has used."""

    def receive(self, data: bytes) -> None:
        """Post the watch requests in the frame `data`, or raise BadFrame or TooManyStreams."""
        check_size(data)
        try:
            frame = WatchFrame.FromString(data)
        except DecodeError:
            raise BadFrame("the frame is not a valid WatchFrame message") from None
        check_length(len(frame.created), "new watches")
        check_length(len(frame.cancelled), "cancelled watches")
        check_length(len(frame.progress), "progress requests")
        for created in frame.created:
            if created.watch <= self._newest:
                raise BadFrame(
                    f"the new watch id {created.watch} is not greater than the previous id "
                    f"{self._newest}: watch ids on a stream must increase, starting at 1"
                )
            self._newest = created.watch
        if not self.is_greeted:
            self.greet(frame)
        if frame.token:
            self.renew_token(frame.token)
        self._streams.post(
            WatchesRequested(
                self.number,
                tuple(frame.created),
                tuple(frame.cancelled),
                tuple(frame.progress),
                self.identity,
            )
        )

    def receive_end(self) -> None:
        """Ignore a half-close, which ``grpcurl`` sends right after its request."""

    def frames(self) -> Iterator[bytes]:
        """Return the queued events as frames. The first includes the hello if that has changed."""
        waiting = self.take()
        first = EncodedWatchedFrame()
        if (hello := self.take_changed_hello()) is not None:
            first.hello.CopyFrom(hello)
        return frames_of(waiting, first)

    def end(self) -> None:
        """Unregister the stream, which ends its watches."""
        self._all.forget(self.number)
        super().end()


class WatchStreams:
    def __init__(self, streams: ClientStreams) -> None:
        self._streams = streams
        self._open: dict[int, WatchStream] = {}
        self._subscribers: dict[int, Callable[[Watched], None]] = {}
        self.revalidate_subscribers: Callable[[], None] = lambda: None
        """Rechecks the credentials of the clients inside this process, such as the backend."""

    def open(self, caller: RemoteCaller) -> WatchStream:
        stream = WatchStream(self, self._streams, caller)
        self._open[stream.number] = stream
        return stream

    def subscribe(
        self,
        caller: RemoteCaller,
        identity: Identity | None,
        creates: Sequence[WatchCreate],
        deliver: Callable[[Watched], None],
        *,
        reports_progress: bool = False,
    ) -> int:
        """Create watches for a client inside this process, and return their stream id.

        `deliver` receives the events without a queue, and with `reports_progress` a progress
        notification after each batch.
        """
        number = self._streams.open(caller)
        self._subscribers[number] = deliver
        self._streams.post(
            WatchesRequested(number, tuple(creates), (), (), identity, reports_progress)
        )
        return number

    def request_progress(self, number: int, group: int) -> None:
        """Request a progress notification for the watches of the subscriber `number` on `group`."""
        self._streams.post(WatchesRequested(number, progress=(group,)))

    def unsubscribe(self, number: int) -> None:
        del self._subscribers[number]
        self._streams.close(number)

    def waiting_bytes(self) -> int:
        return sum(stream.waiting_bytes for stream in self._open.values())

    def revalidate(self) -> None:
        for stream in list(self._open.values()):
            stream.revalidate()
        self.revalidate_subscribers()

    def forget(self, number: int) -> None:
        del self._open[number]

    def deliver(self, watched: Watched) -> None:
        """Pass `watched` to its stream or subscriber, unless the stream is closed."""
        stream = self._open.get(watched.connection)
        if stream is not None:
            stream.queue(watched, sum(len(events) + OVERHEAD_BYTES for _, events in watched.events))
            part = self._streams.config.replies_bytes_max // len(self._open)
            stream.check_backlog(min(stream.bytes_max // CONGESTION_DIVISOR, part))
            stream.wake()
        elif (deliver := self._subscribers.get(watched.connection)) is not None:
            deliver(watched)


def frames_of(waiting: Iterable[Watched], first: EncodedWatchedFrame) -> Iterator[bytes]:
    """Yield the output in `waiting` as frames of bounded size, starting with the frame `first`."""
    frame, size = first, 0
    for watched in waiting:
        for watch, events in watched.events:
            if size + len(events) > FRAME_BYTES_MAX:
                yield frame.SerializeToString()
                frame, size = EncodedWatchedFrame(), 0
            # Concatenated protobuf messages merge, so the events need not be encoded again.
            frame.events.append(EncodedWatchEvents(watch=watch).SerializeToString() + events)
            size += len(events) + OVERHEAD_BYTES
        for watch, error in watched.ended:
            frame.ended.add(watch=watch, error=error)
        if frame.ended and watched.progress:
            # Progress notifications do not apply to watches that just ended, so send the endings
            # first.
            yield frame.SerializeToString()
            frame, size = EncodedWatchedFrame(), 0
        for group, (revision, newest) in watched.progress.items():
            frame.progress.add(group=group, revision=revision, newest_watch=newest)
    if frame.ByteSize():
        yield frame.SerializeToString()
