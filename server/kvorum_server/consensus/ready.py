"""What a ``ConsensusCore`` gives to its caller, and what the caller owes it.

A core is fed (``tick``, ``step``, ``propose``, ``read``, ``appended``...) and drained (``ready``).
It does no I/O, reads no clock and draws no random number of its own. The caller obeys one rule:
*what a Ready says must be durable is durable before what that Ready says must wait is sent.*
"""

import enum
from dataclasses import dataclass, field
from typing import Protocol

from kvorum_server.types import Configuration, ConsensusMessage, Entry, HardState, ReplicaId


class Role(enum.Enum):
    """What a replica is at present. Learners replicate and never vote or campaign."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


class Randomness(Protocol):
    """Where election timeouts come from: a ``random.Random``, seeded in the simulator."""

    def randrange(self, start: int, stop: int, /) -> int:
        """An integer in [start, stop)."""
        ...


@dataclass(frozen=True, slots=True)
class ReadReady:
    """The reads of ``token`` may be served once ``index`` is applied; None: leadership is lost."""

    token: int
    index: int | None


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A change worth a log line: who became what, in which term, led by whom, and why."""

    role: Role
    term: int
    leader: ReplicaId | None
    reason: str


@dataclass(slots=True)
class Ready:
    """One turn's output of a consensus core."""

    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    """For the write-ahead log, with ``hard_state`` as one write, in the order of the Readys. When
    it is durable the caller says ``appended(index, term)`` of the last entry, if there was any."""
    messages: list[tuple[ReplicaId, ConsensusMessage]] = field(default_factory=list)
    """These may leave at once: a leader replicates in parallel with its own fsync."""
    messages_after_append: list[tuple[ReplicaId, ConsensusMessage]] = field(default_factory=list)
    """These leave when the write of this Ready is durable and ``appended`` was said, unless the
    term has changed since. A Ready that makes no write has them wait for the last write given
    before it; they leave at once when that one is durable already. One that is addressed to the
    replica itself is stepped back into it: a candidate's vote for itself is a promise like any
    other."""
    committed: list[Entry] = field(default_factory=list)
    """Committed *and* durable here, each once, in order. After applying them the caller says
    ``applied(index)``."""
    reads: list[ReadReady] = field(default_factory=list)
    snapshot_targets: list[ReplicaId] = field(default_factory=list)
    """Replicas that need entries which the log no longer holds: send them a snapshot.

    It has arrived when ``matched`` of the replica reaches its index; a transfer that does not get
    there in time is reported with ``snapshot_failed``."""
    transitions: list[RoleChange] = field(default_factory=list)


class ProposeRefusal(enum.Enum):
    """Why a proposal was not appended. Nothing was logged: the client may try elsewhere."""

    NOT_LEADER = "not leader"
    TRANSFERRING = "leadership is being handed over"
    LOG_FULL = "too many bytes are not committed yet"
    RECONFIGURING = "the configuration in force, or the leader's first entry, is not committed yet"


@dataclass(frozen=True, slots=True)
class Status:
    """A view of a consensus core for status pages, leader hints and tests."""

    replica: ReplicaId
    role: Role
    term: int
    vote: ReplicaId
    leader: ReplicaId | None
    commit: int
    applied: int
    durable: int
    first_index: int
    last_index: int
    configuration: Configuration
    matched: dict[ReplicaId, int]
    """On the leader: the highest index known durable on each replica; else empty."""
    log_bytes: int
    fresh_at: int = 0
    """On a follower: its own time (see ``ConsensusCore.at``) at which it sent the newest heartbeat
    answer that the leader of this term has vouched for: a read round that began after the answer
    arrived was confirmed, and all that was committed then is applied here. So the state has
    everything that was committed before that time, by whatever leader. 0 = none yet."""
    heard_replicas: frozenset[ReplicaId] = frozenset()
    """On the leader: itself and the replicas that have answered it lately. Who is dead or cut off
    without a word is missing after an election timeout, while its connection may stand for long."""
    full_replicas: frozenset[ReplicaId] = frozenset()
    """On the leader: the replicas (itself included) that reported a full disk."""
    roomy_replicas: frozenset[ReplicaId] = frozenset()
    """On the leader: the others that reported, in this term, a disk that is not full."""
