"""The requests of clients, without I/O: who is let in, who is sent away, who falls behind.

A session stream costs the node per frame, never per request: a frame becomes a few events for the
Host, the Host's replies become one frame with all that has gathered. Results arrive here encoded
and are only wrapped (``EncodedReplies`` has the wire format of ``Replies``).

*Too much work* is sent away here, with BUSY, before it costs the Host anything; only what is
urgent, the renewal of leases, passes. *Slow clients* are bounded, too: when many replies wait for
one, the Host reads nothing more for it until it has caught up, and too many end its stream.
"""

import dataclasses
from collections.abc import Callable, Iterator

from google.protobuf.message import DecodeError

from kvorum_proto.kv_pb2 import ClientFrame, EncodedServerFrame, Inquiry, Proposal, ServerFrame
from kvorum_server.clients.client_streams import (
    CONGESTED_PART,
    FRAME_BYTES_MAX,
    BadFrame,
    ClientStream,
    ClientStreams,
    check_size,
)
from kvorum_server.clients.load_shedding import FairShareLimiter
from kvorum_server.events import Asked, Proposed, Reply
from kvorum_server.replica.batching import busy_result
from kvorum_server.transport.remote_caller import RemoteCaller

RESULT_OVERHEAD_BYTES = 16


class RequestStream(ClientStream[Reply]):
    """One stream of ``KV.Session``, or one call of ``KV.Execute``."""

    __slots__ = ("_has_left", "_sessions", "is_cut_off", "requests")

    def __init__(
        self, sessions: "RequestStreams", streams: ClientStreams, caller: RemoteCaller
    ) -> None:
        super().__init__(streams, caller)
        self._sessions = sessions
        self._has_left = False
        self.is_cut_off = False
        """The client took no replies until too many waited."""
        self.requests = 0
        """How many it has sent."""

    def receive(self, data: bytes) -> None:
        """Turns a frame into events. Raises BadFrame."""
        check_size(data)
        try:
            frame = ClientFrame.FromString(data)
        except DecodeError:
            raise BadFrame("not a client frame") from None
        if not self.is_greeted:
            self.greet(frame)
        proposals, inquiries = frame.proposals[:], frame.inquiries[:]
        count = sum([len(part.ids) for part in proposals + inquiries])
        self.requests += count
        self._sessions.submit(self, proposals, inquiries, len(data) // max(1, count))

    def receive_end(self) -> None:
        """The client sends nothing more; it still gets the answers that it is owed."""
        self._has_left = True
        self._close_when_answered()

    def answer(self, reply: Reply) -> None:
        """Queues a reply; a client that takes none is cut off in the end."""
        self.put(reply, sum(map(len, reply.results)) + RESULT_OVERHEAD_BYTES * len(reply.ids))
        if self.waiting_bytes > self.bytes_max:
            self.is_cut_off = True
            self.close()
        else:
            self.note_backlog(self.bytes_max // CONGESTED_PART)
        if self._has_left:
            self._close_when_answered()

    def _close_when_answered(self) -> None:
        if not self._sessions.owes(self.number):
            self.close()

    def frames(self) -> list[bytes]:
        """Frames of about FRAME_BYTES_MAX; only a single result may make a larger one.

        The hello comes first, and again when nodes or leaders have changed: otherwise a client that
        lives long would know no node any more when all have been replaced.
        """
        fits = self.waiting_bytes < FRAME_BYTES_MAX
        replies = self.take()
        hello = self.news()
        frames = [] if hello is None else [ServerFrame(hello=hello).SerializeToString()]
        if replies:
            frames += map(self.frame, [replies] if fits else _in_frames(replies))
        return frames

    def frame(self, replies: list[Reply]) -> bytes:
        """All these replies in one frame, however large."""
        hello = self._streams.hello()
        frame = EncodedServerFrame(
            table_version=hello.table.version, cluster_id=hello.cluster_id, member=hello.member
        )
        for reply in replies:
            frame.replies.add(
                group=reply.group,
                ids=reply.ids,
                results=reply.results,
                term=reply.term,
                log_time=reply.log_time,
                revision=reply.revision,
            )
        return frame.SerializeToString()

    def end(self) -> None:
        """The stream is over."""
        self._sessions.forget(self.number)
        super().end()


class RequestStreams:
    """All streams with requests. ``is_flooded`` says whether the node has too much to do."""

    def __init__(self, streams: ClientStreams, is_flooded: Callable[[], bool]) -> None:
        config = streams.config
        self._streams = streams
        self._post = streams.post
        self._is_flooded = is_flooded
        self._open: dict[int, RequestStream] = {}
        self._shares = FairShareLimiter(
            requests_max=config.pending_commands_max, bytes_max=config.log_inflight_bytes_max
        )
        self._has_many_replies = False
        self.engine_is_behind = False
        """Whether rows gather faster than they get to disk: then no more is written."""
        self.answered = 0
        """Requests of all clients, since the start."""

    def open(self, caller: RemoteCaller) -> RequestStream:
        """A new stream."""
        stream = RequestStream(self, self._streams, caller)
        self._open[stream.number] = stream
        return stream

    def forget(self, number: int) -> None:
        """A stream is over, and with it whatever it waited for."""
        del self._open[number]
        self._shares.forget(number)

    @property
    def clients(self) -> int:
        """How many streams clients have, those with watches included."""
        return len(self._streams)

    @property
    def in_flight(self) -> int:
        """How many requests wait for their answers."""
        return self._shares.requests

    def owes(self, number: int) -> int:
        """How many answers a stream waits for."""
        return self._shares.held(number)

    def deliver(self, reply: Reply) -> None:
        """Hands a reply to the stream it belongs to; dropped when that is gone."""
        self._shares.give_back(reply.connection, len(reply.ids))
        self.answered += len(reply.ids)
        stream = self._open.get(reply.connection)
        if stream is not None:
            stream.answer(reply)

    def announce(self) -> None:
        """The hello has changed. Clients that wait for no answer are told as well: before they
        want one again, every node that they know may have been replaced.
        """
        for stream in self._open.values():
            if stream.is_greeted:
                stream.nudge()

    def judge_again(self) -> None:
        """Something has changed about users."""
        for stream in list(self._open.values()):
            stream.judge_again()

    def refresh_overload(self, *, engine_is_behind: bool) -> None:
        """What is dear to find out, and does for a tick."""
        self.engine_is_behind = engine_is_behind
        waiting = sum(stream.waiting_bytes for stream in self._open.values())
        self._has_many_replies = waiting > self._streams.config.replies_bytes_max

    # --- Admission ---

    def submit(
        self,
        stream: RequestStream,
        proposals: list[Proposal],
        inquiries: list[Inquiry],
        each_bytes: int,
    ) -> None:
        """Hands the requests of a frame to the Host, or sends them away. Raises BadFrame."""
        number, identity = stream.number, stream.identity
        for proposal in proposals:
            ids = tuple(proposal.ids[:])
            if not ids:
                raise BadFrame("commands without ids")
            urgent = proposal.urgent
            if urgent:
                enters = self._shares.take(number, len(ids), len(ids) * each_bytes, urgent=True)
            else:
                enters = not self.engine_is_behind and self._may_enter(number, len(ids), each_bytes)
            if enters:
                self._post(
                    Proposed(number, proposal.group, ids, proposal.commands, urgent, identity)
                )
            else:
                self._send_away(stream, proposal.group, ids, each_bytes)
        for inquiry in inquiries:
            ids, queries = tuple(inquiry.ids[:]), tuple(inquiry.queries[:])
            if len(ids) != len(queries):
                raise BadFrame(f"{len(queries)} queries came with {len(ids)} ids")
            if self._may_enter(number, len(ids), each_bytes):
                self._post(Asked(number, inquiry.group, ids, queries, identity))
            elif ids:
                self._send_away(stream, inquiry.group, ids, each_bytes)

    def _may_enter(self, number: int, count: int, each_bytes: int) -> bool:
        if self._has_many_replies or self._is_flooded() or count == 0:
            return False
        return self._shares.take(number, count, count * each_bytes)

    def _send_away(
        self, stream: RequestStream, group: int, ids: tuple[int, ...], each_bytes: int
    ) -> None:
        pause_ms = self._shares.send_away(len(ids), len(ids) * each_bytes)
        results = [busy_result(pause_ms)] * len(ids)
        stream.answer(Reply(stream.number, group, list(ids), results, 0, 0, 0))


def _in_frames(replies: list[Reply]) -> Iterator[list[Reply]]:
    """What goes into each frame; a reply whose results would burst one is cut."""
    frame: list[Reply] = []
    size = 0
    for reply in replies:
        begin = 0
        for end, result in enumerate(reply.results):
            added = len(result) + RESULT_OVERHEAD_BYTES
            if size and size + added > FRAME_BYTES_MAX:
                yield [*frame, _part(reply, begin, end)] if end > begin else frame
                frame, size, begin = [], 0, end
            size += added
        frame.append(_part(reply, begin, len(reply.results)))
    yield frame


def _part(reply: Reply, begin: int, end: int) -> Reply:
    return dataclasses.replace(reply, ids=reply.ids[begin:end], results=reply.results[begin:end])
