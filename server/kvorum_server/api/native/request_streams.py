"""Serves the streams on which clients send requests. This module does no I/O itself.

A frame contains batches of commands (*proposals*) and of queries (*inquiries*). To save CPU time,
each batch is passed as a whole to the ReplicaManager, which executes it. All queued replies are
sent together. Their results are already encoded and are not decoded here (``EncodedReplies`` has
the wire format of ``Replies``).

An overloaded node rejects requests with BUSY before it executes them. Lease renewals are accepted
up to twice the limit on requests in flight. A query that waits in the leader does not count as
in flight, and has its own limits (see ``replica/waiters.py``).

If a client receives its replies too slowly, the node postpones that client's read requests. If the
unsent replies exceed ``client_outbox_bytes_max``, the node closes the stream.
"""

import dataclasses
import math
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.kv_pb2 import (
    ClientFrame,
    EncodedReplies,
    Inquiry,
    Proposal,
    ServerFrame,
    Withdrawal,
)
from kvorum_server.api.native.client_streams import (
    CONGESTION_DIVISOR,
    FRAME_BYTES_MAX,
    FRAME_REQUESTS_MAX,
    BadFrame,
    ClientStream,
    ClientStreams,
    check_length,
    check_size,
)
from kvorum_server.api.native.load_shedding import FairShareLimiter
from kvorum_server.events import Abandoned, Proposed, Queried, Reply
from kvorum_server.replica.rejections import busy_result
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.varint import varint

REPLIES_TAG: Final = varint(ServerFrame.REPLIES_FIELD_NUMBER << 3 | 2)
"""The start of an encoded element of ``ServerFrame.replies``. Its length follows."""
CLOCK_TAG: Final = varint(ServerFrame.CLOCK_FIELD_NUMBER << 3 | 1)
"""The start of the encoded ``ServerFrame.clock``. Its eight bytes follow."""

RESULT_OVERHEAD_BYTES: Final = 16
"""An estimate of a frame's bytes per result, in addition to the encoded result."""


class RequestStream(ClientStream[Reply]):
    """The server side of one ``KV.Session`` stream or ``KV.Execute`` call."""

    __slots__ = ("_is_half_closed", "_sessions", "is_cut_off", "requests")

    def __init__(
        self, sessions: RequestStreams, streams: ClientStreams, caller: RemoteCaller
    ) -> None:
        super().__init__(streams, caller)
        self._sessions = sessions
        self._is_half_closed = False
        self.is_cut_off = False
        """Whether the stream was closed because its unsent replies exceeded their limit."""
        self.requests = 0
        """The number of requests received."""

    def receive(self, data: bytes) -> None:
        """Submit the requests in the frame `data`. Raise BadFrame if it is invalid, or
        TooManyStreams if it is the first frame and a connection limit is reached.
        """
        check_size(data)
        try:
            frame = ClientFrame.FromString(data)
        except DecodeError:
            raise BadFrame("the frame is not a valid ClientFrame message") from None
        if not self.is_greeted:
            self.greet(frame)
        if frame.token:
            self.renew_token(frame.token)
        proposal_field = frame.proposals
        inquiry_field = frame.inquiries
        check_length(len(proposal_field) + len(inquiry_field), "batches")
        proposals = proposal_field[:]
        inquiries = inquiry_field[:]
        count = 0
        for part in proposals + inquiries:
            length = len(part.ids)
            check_length(length, "requests in one batch")
            count += length
        check_length(count, "requests", FRAME_REQUESTS_MAX)
        if frame.withdrawals:
            self._withdraw(frame.withdrawals)
        self.requests += count
        self._sessions.submit(self, proposals, inquiries, len(data) // max(1, count))
        if self.is_due:  # requests were rejected
            self.wake()

    def _withdraw(self, withdrawals: Sequence[Withdrawal]) -> None:
        check_length(len(withdrawals), "withdrawals")
        count = sum(len(withdrawal.ids) for withdrawal in withdrawals)
        check_length(count, "withdrawn requests", FRAME_REQUESTS_MAX)
        for withdrawal in withdrawals:
            self._sessions.abandon(
                Abandoned(self.number, withdrawal.group, frozenset(withdrawal.ids))
            )

    def receive_end(self) -> None:
        """Handle a half-close: the stream closes once all its replies have been queued."""
        self._is_half_closed = True
        self._close_when_answered()

    def answer(self, reply: Reply) -> None:
        """Queue `reply`. The caller must then call ``wake``."""
        self.queue(reply, sum(len(result) + RESULT_OVERHEAD_BYTES for result in reply.results))
        if self.waiting_bytes > self.bytes_max:
            self.is_cut_off = True
            self.close()
        else:
            self.check_backlog(self.bytes_max // CONGESTION_DIVISOR)
        if self._is_half_closed:
            self._close_when_answered()

    def _close_when_answered(self) -> None:
        if not self._sessions.unanswered_count(self.number):
            self.close()

    def frames(self) -> list[bytes]:
        """Remove the queued replies and return them as frames of about FRAME_BYTES_MAX, unless one
        result is larger.

        A ``ServerHello`` comes first, initially and after a change of members, leaders or token.
        """
        fits = self.waiting_bytes < FRAME_BYTES_MAX
        replies = self.take()
        hello = self.take_changed_hello()
        frames: list[bytes] = []
        if hello is not None:
            greeting = ServerFrame(hello=hello)
            greeting.hello.clock = self._sessions.clock()
            frames.append(greeting.SerializeToString())
        if replies and fits:
            frames.append(self.frame(replies))
        elif replies:
            frames += map(self.frame, _in_frames(replies))
        return frames

    def frame(self, replies: list[Reply]) -> bytes:
        """Encode `replies` as one frame, regardless of size."""
        # Concatenating the encoded fields is a third cheaper than building a nested message.
        parts: list[bytes] = []
        for reply in replies:
            encoded = EncodedReplies(
                group=reply.group,
                ids=reply.ids,
                results=reply.results,
                term=reply.term,
                log_time=reply.log_time,
                revision=reply.revision,
                commit=reply.commit,
                waiting=reply.waiting,
            ).SerializeToString()
            parts.append(REPLIES_TAG + varint(len(encoded)))
            parts.append(encoded)
        parts.append(self._streams.frame_end())
        parts.append(CLOCK_TAG + struct.pack("<d", self._sessions.clock()))
        return b"".join(parts)

    def end(self) -> None:
        self._sessions.forget(self.number)
        super().end()


class RequestStreams:
    """All request streams of a node. `is_flooded` returns whether the node's event queue is
    full, and `clock` returns the time that deadlines refer to.
    """

    def __init__(
        self, streams: ClientStreams, is_flooded: Callable[[], bool], clock: Callable[[], float]
    ) -> None:
        config = streams.config
        self.clock = clock
        self._streams = streams
        self._post = streams.post
        self._is_flooded = is_flooded
        self._open: dict[int, RequestStream] = {}
        self._subscribers: dict[int, Callable[[Reply], None]] = {}
        self._shares = FairShareLimiter(
            requests_max=config.pending_commands_max, bytes_max=config.log_inflight_bytes_max
        )
        self._waiting: dict[int, set[int]] = {}
        """The ids of the queries that wait in the leader, by stream."""
        self._has_many_replies = False
        self.engine_is_behind = False
        """Whether rows accumulate faster than they are flushed. If so, all commands except lease
        renewals are rejected.
        """
        self.answered = 0
        """The number of admitted requests that were answered since startup."""

    def open(self, caller: RemoteCaller) -> RequestStream:
        stream = RequestStream(self, self._streams, caller)
        self._open[stream.number] = stream
        return stream

    def subscribe(self, caller: RemoteCaller, deliver: Callable[[Reply], None]) -> int:
        """Return a stream id for a client inside this process. `deliver` receives its replies."""
        number = self._streams.open(caller)
        self._subscribers[number] = deliver
        return number

    def unsubscribe(self, number: int) -> None:
        del self._subscribers[number]
        self._shares.forget(number)
        self._waiting.pop(number, None)
        self._streams.close(number)

    def forget(self, number: int) -> None:
        del self._open[number]
        self._shares.forget(number)
        self._waiting.pop(number, None)

    @property
    def clients(self) -> int:
        """The number of client streams, including watch streams."""
        return len(self._streams)

    @property
    def in_flight(self) -> int:
        return self._shares.requests

    def unanswered_count(self, number: int) -> int:
        return self._shares.held(number) + len(self._waiting.get(number, ()))

    def deliver(self, replies: tuple[Reply, ...]) -> None:
        """Send the replies of one turn, and drop those whose stream is closed."""
        answered: list[RequestStream] = []
        for reply in replies:
            released = len(reply.ids)
            if reply.waiting or reply.connection in self._waiting:
                released = self._track_waiting(reply)
            self._shares.release(reply.connection, released)
            self.answered += len(reply.ids)
            stream = self._open.get(reply.connection)
            if stream is not None:
                stream.answer(reply)
                answered.append(stream)
            elif (deliver := self._subscribers.get(reply.connection)) is not None:
                deliver(reply)
        for stream in answered:
            stream.wake()

    def _track_waiting(self, reply: Reply) -> int:
        """Update the stream's waiting queries, and return how many requests `reply` takes out of
        flight.
        """
        number = reply.connection
        if number not in self._open and number not in self._subscribers:
            return 0
        waiting = self._waiting.setdefault(number, set())
        released = 0
        for request in reply.waiting or ():
            if request not in waiting:
                waiting.add(request)
                released += 1
        for request in reply.ids:
            if request in waiting:
                waiting.remove(request)
            else:
                released += 1
        if not waiting:
            del self._waiting[number]
        # A client that uses an id twice can make the count too high.
        return min(released, self._shares.held(number))

    def announce(self) -> None:
        """Send the changed cluster information (members and partition table) to all clients.

        Idle clients get it too, because every node they know may be replaced before their next
        request.
        """
        for stream in self._open.values():
            if stream.is_greeted:
                stream.request_write()

    def revalidate(self) -> None:
        for stream in list(self._open.values()):
            stream.revalidate()

    def refresh_overload(self, *, engine_is_behind: bool, watch_bytes: int = 0) -> None:
        """Recompute whether unsent replies use too much memory. Call this only once per tick,
        because it visits every stream. `watch_bytes` is the size of the unsent watch events.
        """
        self.engine_is_behind = engine_is_behind
        waiting = sum(stream.waiting_bytes for stream in self._open.values())
        replies = self._streams.replies
        # Unsent watch events reduce the memory that remains for HTTP/2 replies.
        replies.set_frame_bytes(waiting + watch_bytes)
        # HTTP/2 replies count only up to their own limit, which is at most half of
        # `replies_bytes_max`. They alone therefore never overload the node.
        waiting += min(replies.unsent_bytes, replies.limit)
        self._has_many_replies = waiting > self._streams.config.replies_bytes_max

    # --- Admission ---

    def submit(
        self,
        stream: RequestStream,
        proposals: list[Proposal],
        inquiries: list[Inquiry],
        mean_bytes: int,
    ) -> None:
        """Pass a client's batches to the node, or reply BUSY. Raise BadFrame if a command batch has
        no ids or invalid deadlines, or a query batch does not have exactly one id per query.

        `mean_bytes` is the average size of a request in the frame.
        """
        number = stream.number
        identity = stream.identity
        for proposal in proposals:
            ids = tuple(proposal.ids[:])
            if not ids:
                raise BadFrame(
                    "a batch of commands has no request ids; send one id for each command"
                )
            deadlines = _deadlines_of(proposal, len(ids))
            proposed = Proposed(
                number, proposal.group, ids, proposal.commands, proposal.urgent, identity, deadlines
            )
            if not self._propose(proposed, len(ids) * mean_bytes):
                self._reject_busy(stream, proposal.group, ids, mean_bytes)
        for inquiry in inquiries:
            ids = tuple(inquiry.ids[:])
            queries = inquiry.queries
            if len(ids) != len(queries):
                raise BadFrame(
                    f"a batch has {len(queries)} queries but {len(ids)} request ids; send one id "
                    "for each query"
                )
            queried = Queried(number, inquiry.group, ids, tuple(queries[:]), identity)
            if ids and not self.query(queried, len(ids) * mean_bytes):
                self._reject_busy(stream, inquiry.group, ids, mean_bytes)

    def _propose(self, proposed: Proposed, size_bytes: int) -> bool:
        """Pass client commands to this node's replicas. Return False if the node is overloaded."""
        number = proposed.connection
        count = len(proposed.ids)
        if proposed.urgent:
            is_admitted = self._shares.take(number, count, size_bytes, urgent=True)
        else:
            is_admitted = not self.engine_is_behind and self._admit(number, count, size_bytes)
        if is_admitted:
            self._post(proposed)
        return is_admitted

    def query(self, queried: Queried, size_bytes: int) -> bool:
        """Pass read queries to this node's replicas. Return False if the node is overloaded."""
        is_admitted = self._admit(queried.connection, len(queried.ids), size_bytes)
        if is_admitted:
            self._post(queried)
        return is_admitted

    def abandon(self, abandoned: Abandoned) -> None:
        """Stop work on admitted requests. This is accepted during an overload, which it reduces."""
        if self.unanswered_count(abandoned.connection):
            self._post(abandoned)

    def _admit(self, number: int, count: int, size_bytes: int) -> bool:
        if self._has_many_replies or self._is_flooded():
            return False
        return self._shares.take(number, count, size_bytes)

    def _reject_busy(
        self, stream: RequestStream, group: int, ids: tuple[int, ...], mean_bytes: int
    ) -> None:
        pause_ms = self._shares.reject(len(ids), len(ids) * mean_bytes)
        results = [busy_result(pause_ms)] * len(ids)
        stream.answer(
            Reply(stream.number, group, list(ids), results, term=0, log_time=0, revision=0)
        )


def _deadlines_of(proposal: Proposal, count: int) -> list[float]:
    """Return the deadlines of the `count` commands in `proposal`, or raise BadFrame."""
    field = proposal.deadlines
    if len(field) in (0, count):
        deadlines = field[:]
        if not math.isnan(sum(deadlines, 0.0)):
            return deadlines
    raise BadFrame(
        f"a batch of {count} commands has invalid deadlines; send one number for each command, or "
        "none"
    )


def _in_frames(replies: list[Reply]) -> Iterator[list[Reply]]:
    """Split `replies` into frames, dividing a reply whose results do not fit in one."""
    frame: list[Reply] = []
    size = 0
    for reply in replies:
        begin = 0
        for end, result in enumerate(reply.results):
            added = len(result) + RESULT_OVERHEAD_BYTES
            if size and size + added > FRAME_BYTES_MAX:
                if end > begin:
                    frame.append(_part(reply, begin, end))
                yield frame
                frame = []
                size = 0
                begin = end
            size += added
        frame.append(_part(reply, begin, len(reply.results)))
    yield frame


def _part(reply: Reply, begin: int, end: int) -> Reply:
    ids, results = reply.ids[begin:end], reply.results[begin:end]
    return dataclasses.replace(
        reply, ids=ids, results=results, waiting=None if begin else reply.waiting
    )
