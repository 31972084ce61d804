"""A harness for the dispatcher in which the test controls nodes, network and clock.

The dispatcher is the real one, and its frames are parsed as a node would parse them.
"""

from dataclasses import dataclass
from typing import Any

from kvorum._core.call import CommandCall, Outcome, QueryCall
from kvorum._core.dispatch import Dispatcher
from kvorum._core.link import Link
from kvorum._core.results import GET, INCREMENT, PUT, Decoder
from kvorum._errors import KvorumError
from kvorum._options import Balancing
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    Partition,
    PartitionTable,
    Replies,
    ServerFrame,
    ServerHello,
)
from kvorum_proto.levels import FEATURE_LEVEL

NODES = ("n1:1", "n2:1", "n3:1")
GROUP = 1
TOKEN_MAX = (1 << 64) - 1
SESSION = wire.Result(session_open=wire.SessionOpenResult(session=77, idle_ms=600_000, window=4096))


def done(revision: int = 2) -> wire.Result:
    """Return the result of a successful put."""
    return wire.Result(put=wire.PutResult(revision=revision))


def error_result(code: wire.ErrorCode, *, leader: str = "", retry_after_ms: int = 0) -> wire.Result:
    """Return an error result with `code`."""
    return wire.Result(
        error=wire.Error(code=code, message="no", leader=leader, retry_after_ms=retry_after_ms)
    )


@dataclass(frozen=True)
class Request:
    """A request that a node received, with its ID and message."""

    address: str
    number: int
    message: wire.Submission | wire.Query

    @property
    def command(self) -> str:
        """The name of the command or query type."""
        if isinstance(self.message, wire.Submission):
            return str(self.message.WhichOneof("command"))
        return str(self.message.WhichOneof("query"))


def error_of(outcome: Outcome) -> KvorumError:
    """Return the error of a failed call."""
    assert outcome.error is not None, "the call has not failed"
    return outcome.error


def submission_of(request: Request) -> wire.Submission:
    """Return the command in `request`."""
    assert isinstance(request.message, wire.Submission)
    return request.message


class Setup:
    """One dispatcher and three nodes controlled by the test."""

    def __init__(
        self,
        *,
        sessions: bool = True,
        leader: str = "n1:1",
        holders: tuple[str, ...] = (),
        balancing: Balancing = "sticky",
    ) -> None:
        self.dispatcher = Dispatcher(
            NODES, jitter=lambda: 0.5, sessions=sessions, balancing=balancing
        )
        self.now = 100.0
        self.leader = leader
        self.holders = holders
        """The group's replicas as the nodes report them; empty if they are not reported."""
        self.catalog_index = 1
        self.links: dict[str, Link] = {}
        self.dialled: list[str] = []
        self.withdrawn: list[tuple[str, int]] = []
        """The address and the request id of each withdrawal that was sent."""

    def hello(self, cluster: bytes = b"c", address: str = "") -> ServerHello:
        """Return a node's hello. Nodes of earlier releases leave `address` empty."""
        table = PartitionTable(
            version=1,
            partitions=[
                Partition(
                    group=GROUP,
                    token_first=0,
                    token_last=TOKEN_MAX,
                    leader=self.leader,
                    replicas=self.holders,
                )
            ],
            catalog_index=self.catalog_index,
        )
        return ServerHello(
            level=FEATURE_LEVEL,
            wire_version=1,
            cluster_id=cluster,
            table=table,
            addresses=NODES,
            address=address,
        )

    def put(self, key: str = "k", timeout: float = 5.0) -> Outcome:
        """Start a put without sending it yet."""
        batch = wire.CommandBatch()
        batch.submissions.add().put.key = key.encode()
        return self._command(batch, PUT, timeout)

    def increment(self, key: str = "k", timeout: float = 5.0) -> Outcome:
        """Start an increment by one."""
        batch = wire.CommandBatch()
        message = batch.submissions.add().increment
        message.key, message.by = key.encode(), 1
        return self._command(batch, INCREMENT, timeout)

    def _command(self, batch: wire.CommandBatch, decoder: Decoder[Any], timeout: float) -> Outcome:
        outcome = Outcome()
        route = self.dispatcher.route(GROUP)
        deadline = self.now + timeout
        call = CommandCall(route, batch, decoder, outcome, deadline, timeout)
        self.dispatcher.submit(call)
        return outcome

    def get(
        self, key: str = "k", *, stale: bool = False, follower: bool = False, timeout: float = 5.0
    ) -> Outcome:
        """Start a get."""
        outcome = Outcome()
        query = wire.Query(any_replica=follower)
        query.get.key = key.encode()
        route = self.dispatcher.route(GROUP, any_replica=stale or follower)
        call = QueryCall(route, query, GET, outcome, self.now + timeout, timeout)
        self.dispatcher.submit(call)
        return outcome

    def flush(self) -> list[Request]:
        """Flush the dispatcher and return the requests that the nodes receive."""
        requests = []
        for link, data in self.dispatcher.flush(self.now):
            frame = ClientFrame.FromString(data)
            for withdrawal in frame.withdrawals:
                assert not requests, "withdrawals precede new requests"
                self.withdrawn += [(link.address, number) for number in withdrawal.ids]
            for proposal in frame.proposals:
                batch = wire.CommandBatch.FromString(proposal.commands)
                for number, submission in zip(proposal.ids, batch.submissions, strict=True):
                    requests.append(Request(link.address, number, submission))
            for inquiry in frame.inquiries:
                for number, query in zip(inquiry.ids, inquiry.queries, strict=True):
                    requests.append(Request(link.address, number, query))
        for link in self.dispatcher.links_to_open():
            self.links[link.address] = link
            self.dialled.append(link.address)
        return requests

    def open(self, address: str, cluster: bytes = b"c") -> str:
        """Complete a connection attempt with the node's hello; return any reason to close it."""
        return self.dispatcher.opened(self.links[address], self.hello(cluster), self.now) or ""

    def connect(self) -> list[Request]:
        """Complete connection attempts until the dispatcher sends requests, and return those.

        If a pending write needs a session, the dispatcher first sends only a SessionOpen request.
        """
        for _ in range(4):
            requests = self.flush()
            if requests:
                return requests
            for address in self.dialled:
                self.open(address)
            self.dialled.clear()
        raise AssertionError("nothing was sent")

    def start(self) -> list[Request]:
        """Connect and open a session. Return the queued requests that the client then sends."""
        (opening,) = self.connect()
        assert opening.command == "session_open"
        self.answer(opening, SESSION)
        return self.flush()

    def answer(self, request: Request, result: wire.Result) -> None:
        """Respond to `request` with `result`."""
        replies = Replies(group=GROUP, ids=[request.number], results=[result])
        frame = ServerFrame(replies=[replies])
        self.dispatcher.received(self.links[request.address], frame, self.now)

    def send_hello(self, address: str) -> None:
        """Deliver a hello message with the current partition table from the node at `address`."""
        frame = ServerFrame(hello=self.hello())
        self.dispatcher.received(self.links[address], frame, self.now)

    def break_link(self, address: str, reason: str = "connection reset") -> None:
        """Break the stream to the node at `address`."""
        self.dispatcher.broken(self.links[address], reason, self.now)

    def pass_time(self, seconds: float) -> list[Request]:
        """Advance the clock by `seconds`, and return the requests that are sent meanwhile.

        Connection attempts are not completed.
        """
        requests = []
        end = self.now + seconds
        while self.now < end:
            wake = self.dispatcher.wake_at()
            self.now = end if wake is None else min(end, max(wake, self.now + 0.001))
            self.dispatcher.tick(self.now)
            requests += self.flush()
        return requests
