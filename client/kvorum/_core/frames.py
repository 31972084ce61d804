"""Pack a client's queued requests into frames.

Queued requests for the same node are sent together, because many small frames would cost more
system calls, wake-ups and fsyncs.

Within a frame, the writes for a group are grouped into batches. A batch is built by
concatenating writes that are already encoded as protobuf. So that a batch fits into one log
entry, it is limited to 1,024 writes and 1 MiB. A larger write forms a batch of its own.

Urgent writes, such as lease renewals, form a separate batch that is marked as urgent and precedes
the group's other writes. An overloaded node can then accept that batch while it rejects the other
writes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator

from kvorum._core.call import WAITING_ARMS, CommandCall, Request
from kvorum._core.link import Link
from kvorum._core.route import Route
from kvorum_proto.command_pb2 import LOCKED, Query
from kvorum_proto.kv_pb2 import ClientFrame, Inquiry, Withdrawal

FRAME_BYTES_MAX = 1 << 20
FRAME_REQUESTS_MAX = 1024

PING_GROUP = 2**32 - 1
"""A group that does not exist. Nodes of all releases reject its queries without disk access."""
PING = ClientFrame(
    inquiries=[Inquiry(group=PING_GROUP, ids=[0], queries=[Query()])]
).SerializeToString()


def next_frame(
    route: Route,
    link: Link,
    now: float,
    prepare: Callable[[CommandCall, float], bool],
    next_sweep: float = 0.0,
) -> bytes | None:
    """Remove calls from `route`, and return them as a frame for `link`, or None if none is ready.

    `prepare` encodes a write, or returns False if the write must wait. Reads and encoded writes are
    then still sent. No write expires before `next_sweep`, because no call times out earlier.
    """
    allowance = min(route.share, FRAME_REQUESTS_MAX)
    if not route.trusted:
        # A node that is not known to serve the group gets only one request until it responds.
        allowance = 0 if route.probe_sent_at else 1
    frame = ClientFrame()
    size = 0
    for waiting in filter(None, (route.urgent, route.commands)):
        ids, calls = _take_commands(waiting, link, now, allowance, prepare)
        if ids:
            allowance -= len(ids)
            commands = b"".join([call.encoded for call in calls])
            proposal = frame.proposals.add(group=route.group, ids=ids, commands=commands)
            size += len(commands)
            if waiting is route.urgent:
                proposal.urgent = True
            elif (offset := link.clock_offset) is not None:
                # A deadline on the node's clock also covers delays in a relay or a socket buffer.
                times = map(CommandCall.wanted_until, calls)
                proposal.deadlines.extend(
                    [offset + (time if time > next_sweep else next_sweep) for time in times]
                )
    query_ids, queries = _take_queries(route, link, now, allowance, FRAME_BYTES_MAX - size)
    if not (query_ids or frame.proposals):
        return None
    route.probe_sent_at = now
    if query_ids:
        frame.inquiries.add(group=route.group, ids=query_ids, queries=queries)
    return frame.SerializeToString()


def withdrawal_frames(calls: list[Request]) -> Iterator[tuple[Link, bytes]]:
    """Yield frames that withdraw `calls` on each link on which they still await a response."""
    withdrawn = set(calls)
    for link in dict.fromkeys(link for call in calls for link in call.carriers):
        link.end_waits(withdrawn)
        ids_by_group: dict[int, list[int]] = {}
        for number, call in link.in_flight.items():
            if call in withdrawn:
                ids_by_group.setdefault(call.route.group, []).append(number)
        for group, ids in ids_by_group.items():
            frame = ClientFrame(withdrawals=[Withdrawal(group=group, ids=ids)])
            yield link, frame.SerializeToString()


class Packer:
    """Joins the frames for each node. Concatenated protobuf messages parse as one message."""

    __slots__ = ("_frames",)

    def __init__(self) -> None:
        self._frames: dict[Link, bytes] = {}

    def add(self, link: Link, frame: bytes) -> bytes:
        """Buffer `frame`. If it does not fit, return the earlier frames, which must be sent now."""
        waiting = self._frames.get(link)
        if waiting is None:
            self._frames[link] = frame
            return b""
        if len(waiting) + len(frame) <= FRAME_BYTES_MAX:
            self._frames[link] = waiting + frame
            return b""
        self._frames[link] = frame
        return waiting

    def rest(self) -> Iterable[tuple[Link, bytes]]:
        """Return the buffered frames. Call this once, after the last `add`."""
        return self._frames.items()


def _take_commands(
    waiting: deque[CommandCall],
    link: Link,
    now: float,
    allowance: int,
    prepare: Callable[[CommandCall, float], bool],
) -> tuple[list[int], list[CommandCall]]:
    ids: list[int] = []
    calls: list[CommandCall] = []
    size = 0
    while waiting and len(ids) < allowance:
        call = waiting[0]
        if call.promise.done() or call.is_withdrawn or link in call.carriers:
            waiting.popleft().queued = False
            continue
        if not call.encoded:
            # Check the head of the queue again: `prepare` may have put a request to open a client
            # session in front of the write.
            if prepare(call, now) or waiting[0] is not call:
                continue
            if not call.sent_at:
                break  # no encoded write is behind it, because retries are queued at the front
            # This retry may wait for another one behind it, which holds the session's window or
            # opens the session. Queue it like a new write, so that it is skipped only once.
            call.sent_at = 0.0
            waiting.append(waiting.popleft())
            continue
        size += len(call.encoded)
        # The first write is taken whatever its size.
        if size > FRAME_BYTES_MAX and ids:
            break
        waiting.popleft().queued = False
        ids.append(_carry(call, link, now))
        calls.append(call)
    return ids, calls


def _take_queries(
    route: Route, link: Link, now: float, allowance: int, size_max: int
) -> tuple[list[int], list[Query]]:
    ids: list[int] = []
    queries: list[Query] = []
    waiting = route.queries
    while waiting and len(ids) < allowance and size_max > 0:
        call = waiting.popleft()
        call.queued = False
        if call.promise.done() or link in call.carriers:
            continue
        if call.arm in WAITING_ARMS:
            call.shorten_wait(now)
        size_max -= call.query.ByteSize()
        ids.append(_carry(call, link, now))
        queries.append(call.query)
    return ids, queries


def _carry(call: Request, link: Link, now: float) -> int:
    """Record that `call` is sent on `link`, and return the id that its response will have."""
    number = link.last_id = link.last_id + 1
    link.in_flight[number] = call
    call.carriers = (*call.carriers, link) if call.carriers else (link,)
    call.sent_at = now
    # A lock probably still exists, and explains a timeout better than the attempt in flight.
    if call.rejection is not None and call.rejection.code != LOCKED:
        call.rejection = None
    return number
