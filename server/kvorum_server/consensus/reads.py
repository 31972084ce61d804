"""Read-index rounds: linearizable reads without a log entry (Ongaro's thesis, section 6.4).

A leader may have been deposed without knowing it. Before it serves a read, it records its commit
index and confirms its leadership with a heartbeat to a quorum. Once the quorum has responded and
that index is applied, the state contains every write acknowledged before the read arrived.

A follower requests such an index from the leader, and serves the read after applying that index.
Values then do not pass through the leader, but the read waits for the follower's disk, and fails
over to the leader only after an election timeout. It is safe under these rules:

- A read uses only a request that was sent after the read arrived. The ids of requests and rounds
  are never reused.
- A request confirms the leader for that request alone. Unless the two replicas are a write quorum,
  the leader runs a read round.
- The response advances the follower's commit index only if the follower's entry at that index is of
  the current term.
"""

from dataclasses import dataclass, field

from kvorum_server.consensus.quorum import has_quorum
from kvorum_server.consensus.ready import ReadReady
from kvorum_server.types import (
    NO_ROUND,
    Configuration,
    ReadIndexRequest,
    ReadIndexResponse,
    ReadRound,
    ReplicaId,
)


@dataclass(slots=True)
class ReadRounds:
    """One replica's read rounds, across all terms since the process started.

    At most one is in flight, and the reads that arrive during it share the next round. Every
    heartbeat carries the current round, so a lost heartbeat only delays the round.
    """

    boot: int
    """The number of times that the node has started, which is part of each round's id."""
    counter: int = 0
    """The number of rounds that this process has started, which is the other part of the id."""
    round: ReadRound = NO_ROUND
    """The round in flight, or NO_ROUND."""
    index: int = 0
    """The leader's commit index when the latest round started."""
    confirmers: frozenset[ReplicaId] = frozenset()
    """The replicas whose heartbeat responses confirmed leadership for the last batch of reads.

    They are probably the fastest, so the leader contacts them first for the next batch.
    """
    requests: dict[ReplicaId, ReadIndexRequest] = field(default_factory=dict)
    """The followers' requests that the round in flight confirms."""
    _waiting_requests: dict[ReplicaId, ReadIndexRequest] = field(default_factory=dict)
    _waiting: list[int] = field(default_factory=list)
    _in_flight: list[int] = field(default_factory=list)
    _acknowledged: set[ReplicaId] = field(default_factory=set)

    def queue(self, token: int) -> None:
        """Queue the read identified by `token` for the next round. The round in flight started
        before this read arrived, and so proves nothing for this read.
        """
        self._waiting.append(token)

    def queue_request(self, follower: ReplicaId, request: ReadIndexRequest) -> None:
        """Queue a follower's request for the next round, in place of its earlier one."""
        self._waiting_requests[follower] = request

    def can_start(self) -> bool:
        """Return whether reads are queued, and no round with reads is in flight."""
        # A round without reads may be in flight, because the leader also runs rounds to let
        # followers bound the staleness of their data. The new round replaces such a round
        # immediately.
        return bool(self._waiting or self._waiting_requests) and not self.has_reads

    @property
    def has_reads(self) -> bool:
        return bool(self._in_flight or self.requests)

    def start(self, commit: int, leader: ReplicaId) -> ReadRound:
        """Start a round for all queued reads at the index `commit`, and return its id. `leader`
        counts towards the quorum.

        Call this only after the leader has committed an entry of its own term. Before that,
        `commit` may omit writes that the previous leader acknowledged (etcd issue 7331).
        """
        assert not self.has_reads, "one round with reads at a time"
        self.counter += 1
        self.round = ReadRound(self.boot, self.counter)
        self._in_flight, self._waiting = self._waiting, []
        self.requests, self._waiting_requests = self._waiting_requests, {}
        self.index = commit
        self._acknowledged = {leader}
        assert self.counter != NO_ROUND.counter, "a round must differ from NO_ROUND"
        return self.round

    def acknowledge(self, replica: ReplicaId, round: ReadRound) -> None:
        # Round ids are never reused (see `boot` and `counter`), so a delayed response from an
        # earlier term or process never matches (etcd issue 20418 and related issues).
        own = self.round
        # The fields are compared here, because the `__eq__` of a dataclass is not compiled.
        if own is not NO_ROUND and round.counter == own.counter and round.boot == own.boot:
            self._acknowledged.add(replica)

    def confirmed(self, configuration: Configuration) -> list[ReadReady]:
        """End the round and return its reads if a quorum has responded. Otherwise return []."""
        if self.round is NO_ROUND or not has_quorum(configuration, self._acknowledged):
            return []
        if self.has_reads:
            self.confirmers = frozenset(self._acknowledged)
        served = [ReadReady(token, self.index) for token in self._in_flight]
        self._end()
        return served

    def reject_all(self) -> list[ReadReady]:
        rejected = [ReadReady(token, None) for token in self._in_flight + self._waiting]
        self._end()
        self._waiting = []
        self._waiting_requests = {}
        return rejected

    def _end(self) -> None:
        self.round = NO_ROUND
        self._in_flight = []
        self.requests = {}
        self._acknowledged = set()


class FollowerReads:
    """The reads for which a follower needs a read index. One request is in flight at a time."""

    def __init__(self, boot: int) -> None:
        self.boot = boot
        self.counter = 0
        self.sent_at = 0
        """The tick at which the request in flight was sent."""
        self.waiting: list[int] = []
        """The reads that arrived after that request was sent, and therefore cannot use it."""
        self.in_flight: list[int] = []

    def next_request(self, term: int, ticks: int) -> ReadIndexRequest | None:
        """Return a request for all waiting reads, or None if none can be sent now."""
        if self.in_flight or not self.waiting:
            return None
        self.counter += 1
        self.sent_at = ticks
        self.in_flight, self.waiting = self.waiting, []
        return ReadIndexRequest(term, self.boot, self.counter)

    def take(self, response: ReadIndexResponse) -> list[int]:
        """Remove and return the tokens of the reads that `response` belongs to."""
        if response.boot != self.boot or response.counter != self.counter:
            return []
        tokens, self.in_flight = self.in_flight, []
        return tokens

    def reject_all(self) -> list[ReadReady]:
        """Reject all reads. A late response to the request in flight has no effect."""
        rejected = [ReadReady(token, None) for token in self.in_flight + self.waiting]
        self.in_flight = []
        self.waiting = []
        return rejected
