"""The watches of clients, without I/O: one stream carries all of a client, whatever their groups.

A frame of the client becomes one event for the Host. What a turn has for the watches of a stream
goes out with what else has gathered for it, in frames of about FRAME_BYTES_MAX. Events arrive here
encoded, once for all who get them, and are only wrapped; a frame is made when the transport has
taken the one before, so what waits for ten thousand watches is in memory once.

*Slow clients* cost no memory and lose nothing. When more waits for a client than its part, the Host
leaves its watches where they are; they go on, from history, when it has taken what waits. The part
is smaller the more streams there are, so that all together stay below ``replies_bytes_max``. No
stream ends for slowness: whoever is so slow that history was compacted meanwhile is told that.
"""

from collections.abc import Iterable, Iterator

from google.protobuf.message import DecodeError

from kvorum_proto.kv_pb2 import EncodedWatchedFrame, EncodedWatchEvents, WatchFrame
from kvorum_server.clients.client_streams import (
    CONGESTED_PART,
    FRAME_BYTES_MAX,
    BadFrame,
    ClientStream,
    ClientStreams,
    check_size,
)
from kvorum_server.events import Watched, WatchesAsked
from kvorum_server.transport.remote_caller import RemoteCaller

OVERHEAD_BYTES = 16
"""What a frame needs besides, for each watch."""


class WatchStream(ClientStream[Watched]):
    """One stream of ``KV.Watch``."""

    __slots__ = ("_all", "_newest")

    def __init__(
        self, all_streams: "WatchStreams", streams: ClientStreams, caller: RemoteCaller
    ) -> None:
        super().__init__(streams, caller)
        self._all = all_streams
        self._newest = 0

    def receive(self, data: bytes) -> None:
        """Turns a frame into an event. Raises BadFrame and TooManyStreams."""
        check_size(data)
        try:
            frame = WatchFrame.FromString(data)
        except DecodeError:
            raise BadFrame("not a watch frame") from None
        for created in frame.created:
            if created.watch <= self._newest:
                raise BadFrame(f"watch {created.watch} after {self._newest}: ids rise, from 1")
            self._newest = created.watch
        if not self.is_greeted:
            self.greet(frame)
        self._streams.post(
            WatchesAsked(
                self.number,
                tuple(frame.created),
                tuple(frame.cancelled),
                tuple(frame.progress),
                self.identity,
            )
        )

    def receive_end(self) -> None:
        """The client sends nothing more (``grpcurl`` does not): its watches go on."""

    def frames(self) -> Iterator[bytes]:
        """What waits, behind the hello when that is news."""
        waiting, first = self.take(), EncodedWatchedFrame()
        if (hello := self.news()) is not None:
            first.hello.CopyFrom(hello)
        return frames_of(waiting, first)

    def end(self) -> None:
        """The stream is over."""
        self._all.forget(self.number)
        super().end()


class WatchStreams:
    """All streams with watches."""

    def __init__(self, streams: ClientStreams) -> None:
        self._streams = streams
        self._open: dict[int, WatchStream] = {}

    def open(self, caller: RemoteCaller) -> WatchStream:
        """A new stream."""
        stream = WatchStream(self, self._streams, caller)
        self._open[stream.number] = stream
        return stream

    def judge_again(self) -> None:
        """Something has changed about users."""
        for stream in list(self._open.values()):
            stream.judge_again()

    def forget(self, number: int) -> None:
        """A stream is over."""
        del self._open[number]

    def deliver(self, watched: Watched) -> None:
        """Hands what a turn has for a stream to it; dropped when that is gone."""
        stream = self._open.get(watched.connection)
        if stream is not None:
            stream.put(watched, sum(len(events) + OVERHEAD_BYTES for _, events in watched.events))
            part = self._streams.config.replies_bytes_max // len(self._open)
            stream.note_backlog(min(stream.bytes_max // CONGESTED_PART, part))


def frames_of(waiting: Iterable[Watched], first: EncodedWatchedFrame) -> Iterator[bytes]:
    """Frames of a bounded size, made one by one; what is in ``first`` comes first."""
    frame, size = first, 0
    for watched in waiting:
        for watch, events in watched.events:
            if size + len(events) > FRAME_BYTES_MAX:
                yield frame.SerializeToString()
                frame, size = EncodedWatchedFrame(), 0
            frame.events.append(EncodedWatchEvents(watch=watch).SerializeToString() + events)
            size += len(events) + OVERHEAD_BYTES
        for watch, error in watched.ended:
            frame.ended.add(watch=watch, error=error)
        if watched.ended and watched.progress:
            # The marks do not speak of watches that have just ended: that is told first.
            yield frame.SerializeToString()
            frame, size = EncodedWatchedFrame(), 0
        for group, (revision, newest) in watched.progress.items():
            frame.progress.add(group=group, revision=revision, newest_watch=newest)
    if frame.ByteSize():
        yield frame.SerializeToString()
