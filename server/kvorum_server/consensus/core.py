"""One replica's part in agreeing on a log, as a deterministic object that is fed and drained.

Raft and Multi-Paxos differ in how a leader comes to a complete log (Howard and Mortier, "Paxos vs
Raft", 2020): that is ``Elections``, which ``raft.py`` and ``paxos.py`` fill in. All else is here
and in the roles, once. Section numbers refer to the Raft paper ("In Search of an Understandable
Consensus Algorithm", extended version), "thesis" to Ongaro's.
"""

from collections.abc import Sequence
from typing import assert_never

from kvorum_server.config import Config
from kvorum_server.consensus.candidate import Candidate
from kvorum_server.consensus.elections import Elections, Voter
from kvorum_server.consensus.follower import Follower
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.log import Log
from kvorum_server.consensus.quorum import halves
from kvorum_server.consensus.reads import ReadRounds
from kvorum_server.consensus.ready import (
    ProposeRefusal,
    Randomness,
    Ready,
    Role,
    RoleChange,
    Status,
)
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Configuration,
    ConsensusMessage,
    Entry,
    EntryKind,
    HardState,
    HeartbeatRequest,
    LeaderStepDown,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    SnapshotMeta,
    VoteRequest,
    VoteResponse,
)

LOG_OVERRUN = 2
"""What is committed of an uncut log may grow to so many times the size at which a checkpoint
becomes due."""


class ConsensusCore:
    """One replica of a group: term, vote, log and commit index, which outlive its roles.

                     timeout: pre-vote          quorum of votes, all durable
        Follower ------------------> Candidate -----------------------------> Leader
           ^   ^                        |   | ^                                 |
           |   +--- lost, or a leader --+   +-+ pre-vote won: next term         |
           +------------ a later term, a quorum not heard of, removed ----------+

    ``state`` is one of the three and holds what dies with the role. A *learner* is a follower that
    is no voter. ``Voter`` judges who gets a vote.
    """

    disk_full: bool
    """Set by the caller: this node's disk is full. Travels with heartbeats and their answers."""

    watched: bool
    """Set by the caller: clients wait here for what is applied. Travels with the answers to
    heartbeats; the leader then says at once what is committed."""

    rebuilding: bool
    """Whether the state that the log drives is lost here. That costs neither log nor vote: entries
    are acknowledged and votes given, as by anybody. But nothing is delivered until a snapshot says
    where apply goes on, and others should lead, who can serve. This log may still be the only one
    that nobody is ahead of. So this replica campaigns when a voter asks for its vote in vain, or
    when nobody has led for several timeouts, and leads for as long as it takes to give that log to
    a voter with a state."""

    elapsed: int
    """Ticks since this replica has heard a leader, or helped a candidate."""

    def __init__(
        self,
        *,
        elections: Elections,
        replica: ReplicaId,
        boot: int,
        config: Config,
        randomness: Randomness,
        configuration: Configuration,
        hard_state: HardState,
        log_start: tuple[int, int],
        log_start_stamp: int = 0,
        entries: Sequence[Entry] = (),
        applied: int = 0,
        rebuilding: bool = False,
        ticks: int = 0,
    ) -> None:
        """Starts as a follower from what is durable.

        ``log_start`` is (index, term) of the last entry that was cut, (0, 0) at the beginning, and
        ``configuration`` the one in force there. ``applied`` may be ahead of the commit index that
        was saved: only committed entries are ever applied. ``ticks`` are those of the node so far:
        its leaders send their heartbeats at the same ones.
        """
        self.elections = elections
        self.voter = Voter(self, elections)
        self.replica = replica
        self.config = config
        self.randomness = randomness
        self.log = Log(
            start=log_start,
            start_stamp=log_start_stamp,
            configuration=configuration,
            entries=entries,
        )
        # Should entries of a term have survived without its hard state, then nothing was promised
        # in that term yet.
        self.term = max(hard_state.term, self.log.last_term)
        self.vote = hard_state.vote if self.term == hard_state.term else 0
        self.commit = max(hard_state.commit, applied, self.log.start_index)
        self.leader: ReplicaId | None = None
        self.reads = ReadRounds(boot)
        self.disk_full = False
        self.watched = False
        self.rebuilding = rebuilding
        self.now_ms = 0
        self._heard_log_time = (0, 0)
        """Term and log time of the newest heartbeat."""
        self.ticks = ticks
        self.disconnected: set[ReplicaId] = set()
        self.output = Ready()
        self._saved = hard_state
        self._installed = False
        self._applied = max(applied, self.log.start_index)
        self._delivered = self._applied
        assert self.commit <= self.log.last_index, "what is committed here was durable here"
        self._restart_timeout()
        if halves(self.log.configuration) == ((replica,),):
            self.timeout = 1  # nobody else can lead
        self.state: Follower | Candidate | Leader = Follower(self)

    # --- Input ---

    def at(self, now: int) -> None:
        """The caller's monotonic time in milliseconds: for log time and bounded staleness."""
        assert now >= self.now_ms, "the caller's clock is monotonic"
        if isinstance(self.state, Leader):
            # Leases get longer when a leader stood still, never shorter.
            self.state.log_time += min(now - self.now_ms, self.config.election_timeout_ms)
        self.now_ms = now

    def tick(self) -> bool:
        """One unit of time has passed (``tick_ms`` of Config); False if that calls for nothing.

        The caller limits its ticks after a stall, or this replica would campaign at once.
        """
        self.ticks += 1
        self.elapsed += 1
        return self.state.tick()

    def may_rest(self, ticks: int) -> bool:
        """Whether nothing comes due here by itself in so many ticks, the heartbeats of a leader
        aside.
        """
        return self.state.may_rest(ticks)

    @property
    def beat_ticks(self) -> int:
        """How often this replica sends heartbeats, in ticks; 0 = it does not lead."""
        return self.state.beat_ticks if isinstance(self.state, Leader) else 0

    @property
    def times_out_at(self) -> int:
        """The tick at which the election timeout is over, unless a leader is heard."""
        return self.ticks + self.timeout - self.elapsed

    def rest_until(self, ticks: int) -> None:
        """The caller has counted so many ticks in all; nothing was due in the last ones."""
        self.elapsed += ticks - self.ticks
        self.ticks = ticks

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Takes in a message of another replica; stale ones are dropped.

        Terms and votes are judged here, the rest by the role.
        """
        if isinstance(message, PreVoteRequest):
            self.voter.judge_pre_vote(source, message)
            return
        if isinstance(message, VoteRequest) and self.voter.disregards(message):
            return
        if message.term > self.term and not _is_granted_pre_vote(message):
            from_leader = isinstance(message, (AppendRequest, HeartbeatRequest))
            self.become_follower(
                message.term, source if from_leader else None, f"later term from {source}"
            )
        if message.term < self.term:
            self.voter.answer_stale(source, message)
        elif isinstance(message, VoteRequest):
            self.voter.judge_vote(source, message)
        else:
            self.state.step(source, message)

    @property
    def log_time(self) -> int:
        """The time of the group in milliseconds. On the leader, the stamp of an entry made now;
        elsewhere, where this replica would go on. It passes also where nobody writes.

        What a leader said last counts only if the log ends with an entry of its own. Then that
        leader knew every entry that is here, and none of them is made older by more time than has
        passed. A later leader may have begun with less, and have stamped entries with it.
        """
        if isinstance(self.state, Leader):
            return max(self.state.log_time, self.log.last_stamp)
        term, log_time = self._heard_log_time
        return max(self.log.last_stamp, log_time if term == self.log.last_term else 0)

    def hear_log_time(self, log_time: int) -> None:
        """The leader of the present term has said its log time; one of an old release says none."""
        self._heard_log_time = (self.term, log_time)

    def propose(
        self, kind: EntryKind, stamp: int, level: int, payload: bytes
    ) -> Entry | ProposeRefusal:
        """Appends an entry on the leader (not durable yet, not committed), or says why not."""
        assert kind is not EntryKind.CONFIGURATION, "configurations go through reconfigure"
        if not isinstance(self.state, Leader):
            return ProposeRefusal.NOT_LEADER
        return self.state.propose(kind, stamp, level, payload)

    def reconfigure(
        self, configuration: Configuration, stamp: int, level: int
    ) -> Entry | ProposeRefusal:
        """Appends a configuration entry, in force at once.

        Refused until the one before and an entry of the leader's own term are committed: without
        the latter two leaders could change the same configuration differently (raft-dev, July
        2015). Who becomes a voter when is the caller's matter: quorums are right for any
        configuration.
        """
        if not isinstance(self.state, Leader):
            return ProposeRefusal.NOT_LEADER
        return self.state.reconfigure(configuration, stamp, level)

    def read(self, token: int) -> bool:
        """Queues a linearizable read for the next read-index round; it is answered in
        ``Ready.reads``. False on who does not lead, or has no state to serve from.
        """
        if not isinstance(self.state, Leader) or self.rebuilding:
            return False
        self.reads.queue(token)
        return True

    def appended(self, index: int, term: int) -> None:
        """The write that ended with (index, term) is durable.

        Called in the order of the writes. What the log has replaced since then is not confirmed.
        """
        if self.log.confirm(index, term) and isinstance(self.state, Leader):
            self.state.advance_commit()

    def applied(self, index: int) -> None:
        """All entries up to ``index`` have been applied."""
        assert index <= self._delivered, "only what was delivered is applied"
        self._applied = max(self._applied, index)
        if index == self.log.last_index and isinstance(self.state, Leader):
            self.state.all_applied()

    @property
    def applied_index(self) -> int:
        """Everything up to here has been applied."""
        return self._applied

    def transfer(self, target: ReplicaId) -> bool:
        """Starts to hand leadership to a voter that is up and not waiting for a snapshot.

        Proposals are refused from now on, for one shortest election timeout at most.
        """
        return isinstance(self.state, Leader) and self.state.transfer(target)

    @property
    def transferee(self) -> ReplicaId | None:
        """Who is taking over from this leader."""
        return self.state.transferee if isinstance(self.state, Leader) else None

    def step_down(self, reason: str = "stepped down") -> None:
        """Steps down if this is the leader, and tells the followers: they need not wait for a
        timeout.
        """
        if isinstance(self.state, Leader):
            for replica in self.state.followers:
                self.send(replica, LeaderStepDown(self.term))
            self.become_follower(self.term, None, reason)

    def connection_lost(self, replica: ReplicaId) -> None:
        """Local hint: this node's own connection to the node of ``replica`` is broken.

        A follower of ``replica`` starts a pre-vote at once, so the caller first waits its random
        moment and tries to reconnect.
        """
        self.disconnected.add(replica)
        if isinstance(self.state, Follower) and self.leader == replica and self.may_campaign():
            self.campaign(connection_lost=True)

    def connection_restored(self, replica: ReplicaId) -> None:
        """Local hint: the connection stands again."""
        self.disconnected.discard(replica)

    def compact(self, index: int) -> SnapshotMeta:
        """Entries up to ``index`` (applied, in a durable checkpoint) leave memory; returns where
        the log starts now.
        """
        assert index <= self._applied, "what is not applied is needed"
        self.log.cut(index)
        return self.log.start()

    def install(self, meta: SnapshotMeta) -> bool:
        """Replaces the log up to ``meta.index`` by a snapshot (section 7).

        Entries after it stay if the log holds the snapshot's last entry; otherwise nothing stays.
        The caller writes the SnapshotInstalled record in the same write as the next Ready, whose
        ``messages_after_append`` acknowledge the snapshot to the leader. False when it is not later
        than our commit, or we lead: a leader holds everything that is committed, though it may not
        know yet that it is.
        """
        if meta.index <= self.commit or isinstance(self.state, Leader):
            return False
        self.log.install(meta)
        self.commit = self._applied = self._delivered = meta.index
        self._installed = True
        self.rebuilding = False
        if self.leader is not None:
            self.promise(self.leader, AppendResponse(self.term, True, matched_index=meta.index))
        return True

    def lose_state(self) -> None:
        """The state is lost or wrong: ``rebuilding`` from now on, until ``rebuild`` or
        ``install``.
        """
        self.rebuilding = True
        self.step_down()
        if isinstance(self.state, Candidate):
            self.become_follower(self.term, None, "the state is lost")

    def rebuild(self, meta: SnapshotMeta) -> bool:
        """The lost state is back as of ``meta.index``; what the log holds after it is delivered
        again.

        False, and nothing has changed, when the log does not reach from there to here: ``meta`` is
        older than the log's start, or newer than what is committed and durable (then ``install``
        may be right). The caller writes the StateRebuilt record.
        """
        assert self.rebuilding, "a state that was not lost is not rebuilt"
        if not self.log.start_index <= meta.index <= min(self.commit, self.log.durable):
            return False
        assert self.log.term_of(meta.index) == meta.term, "what is committed is the same everywhere"
        self._applied = self._delivered = meta.index
        self.rebuilding = False
        if isinstance(self.state, Leader):
            self.state.has_state_again()
        return True

    def snapshot_failed(self, target: ReplicaId) -> None:
        """A snapshot transfer to ``target`` ended without success: probes the replica again."""
        if isinstance(self.state, Leader):
            self.state.snapshot_failed(target)

    # --- Output ---

    def has_ready(self) -> bool:
        """Whether ``ready()`` would return anything."""
        return bool(self.output.messages) or self.has_more_than_messages()

    def has_more_than_messages(self) -> bool:
        """Whether ``ready()`` would return anything beside messages that may leave at once."""
        output = self.output
        return bool(
            output.messages_after_append
            or output.reads
            or output.snapshot_targets
            or output.transitions
            or self.log.written < self.log.last_index
            or (self._delivered < self.commit and self._delivered < self._deliverable())
            or self.term != self._saved.term
            or self.vote != self._saved.vote
            or self._installed
            or (isinstance(self.state, Leader) and self.state.has_work())
        )

    def take_messages(self) -> list[tuple[ReplicaId, ConsensusMessage]]:
        """What ``ready()`` would return if there is nothing but messages."""
        messages, self.output.messages = self.output.messages, []
        return messages

    def ready(self) -> Ready:
        """Drains what has to be done; empty when nothing is.

        The commit index alone is not worth a write: it travels with the entries and term changes
        that need one. What is saved of it never runs ahead of the durable log, which a crash could
        shorten.
        """
        if isinstance(self.state, Leader):
            self.state.flush()
        output, self.output = self.output, Ready()
        output.entries = self.log.take_unwritten()
        committed = min(self.commit, self.log.durable)
        if self._deliverable() > self._delivered:
            output.committed = self.log.entries(self._delivered + 1, committed)
            self._delivered = committed
        saved = self._saved
        changed = self.term != saved.term or self.vote != saved.vote
        if changed or (output.entries and committed > saved.commit) or self._installed:
            self._installed = False
            assert self.term >= saved.term, "terms never go back on disk"
            self._saved = HardState(self.term, self.vote, max(committed, saved.commit))
            output.hard_state = self._saved
        return output

    @property
    def role(self) -> Role:
        """What this replica is at present."""
        match self.state:
            case Leader():
                return Role.LEADER
            case Candidate():
                return Role.CANDIDATE
            case Follower():
                return Role.FOLLOWER if self.is_voter() else Role.LEARNER
            case _:
                assert_never(self.state)

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the newest in the log, committed or not."""
        return self.log.configuration

    @property
    def last(self) -> tuple[int, int]:
        """Index and term of the last entry; of the log's start when it is empty."""
        return self.log.last_index, self.log.last_term

    @property
    def log_bytes(self) -> int:
        """Size of the uncut log in memory."""
        return self.log.bytes

    @property
    def log_is_overlong(self) -> bool:
        """Whether no more should be added to the uncut log before some of it is applied, made
        durable as state, and cut.

        What is not committed does not count: nothing but the entries that follow commits it.
        """
        limit = LOG_OVERRUN * self.config.log_bytes_max
        return self.log.bytes > limit and (
            self.log.bytes - self.log.bytes_after(self.commit) > limit
        )

    def quorum_has_room(self) -> bool:
        """Whether the replicas with room on their disks, of those that were heard of lately, are a
        quorum. True as long as nobody's is full, and on others than the leader.
        """
        return not isinstance(self.state, Leader) or self.state.health.quorum_has_room()

    def with_state(self) -> set[ReplicaId]:
        """The replicas that have a state to serve from: on the leader those that have said so in
        its term, on others all, for they do not know.
        """
        if isinstance(self.state, Leader):
            return self.state.health.with_state()
        return set(self.log.configuration.replicas())

    @property
    def hears_leader(self) -> bool:
        """Whether this replica leads, or has heard a leader within the longest election timeout.
        One without a vote never campaigns, and still names a leader that is long gone.
        """
        if isinstance(self.state, Leader):
            return True
        return self.leader is not None and self.elapsed <= self.config.election_ticks_max

    def status(self) -> Status:
        """A consistent view of this object."""
        leader = self.state if isinstance(self.state, Leader) else None
        return Status(
            replica=self.replica,
            role=self.role,
            term=self.term,
            vote=self.vote,
            leader=self.leader,
            commit=self.commit,
            applied=self._applied,
            durable=self.log.durable,
            first_index=self.log.first_index,
            last_index=self.log.last_index,
            configuration=self.log.configuration,
            matched=leader.matched() if leader else {},
            log_bytes=self.log.bytes,
            fresh_at=(
                self.state.fresh_at(self._applied) if isinstance(self.state, Follower) else 0
            ),
            heard_replicas=leader.health.heard_replicas() if leader else frozenset(),
            full_replicas=leader.health.full_replicas() if leader else frozenset(),
            roomy_replicas=leader.health.roomy_replicas() if leader else frozenset(),
        )

    def configuration_at(self, index: int) -> Configuration:
        """The configuration in force at ``index`` (not cut), which a snapshot of it carries."""
        return self.log.configuration_at(index)

    def check_invariants(self) -> None:
        """Raises AssertionError when the object contradicts itself."""
        self.log.check_invariants()
        assert self.log.start_index <= self._applied <= self._delivered <= self.commit
        assert self._delivered <= self.log.durable, "only durable entries are delivered"
        assert self.commit <= self.log.last_index
        assert self.term >= self.log.last_term
        assert self.term >= self._saved.term
        assert isinstance(self.state, Leader) == (self.leader == self.replica)
        if isinstance(self.state, Leader):
            self.state.check_invariants()
        else:
            assert self.reads.round.counter == 0, "rounds die with the leadership"
            assert not self.output.snapshot_targets, "only a leader sends snapshots"

    # --- What the roles share ---

    def send(self, target: ReplicaId, message: ConsensusMessage) -> None:
        """Sends what promises nothing: it may leave at once."""
        self.output.messages.append((target, message))

    def promise(
        self, target: ReplicaId, message: VoteResponse | AppendResponse | VoteRequest
    ) -> None:
        """Sends what is true only once everything written so far is durable: votes and acceptances
        are promises, and a crash must not undo them.
        """
        self.output.messages_after_append.append((target, message))

    def commit_to(self, index: int) -> None:
        """Raises the commit index."""
        assert index <= self.log.last_index, "what is committed is in the log"
        assert index >= self.commit, "the commit index never falls"
        self.commit = index

    def may_campaign(self) -> bool:
        """Whether this replica may campaign by itself: it has a vote, and a state to serve from."""
        return self.has_vote() and not self.rebuilding

    def has_vote(self) -> bool:
        """Only voters campaign, those of the outgoing half included.

        So does one whose removal is not known to be committed: if no other log has that entry yet,
        nobody else can win (thesis 4.2.2). It wins by the votes of the others alone.
        """
        return self.is_voter() or self._was_voter()

    def campaign(self, *, connection_lost: bool, reason: str = "timeout") -> None:
        """Asks for pre-votes (thesis 9.6). The term stays as it is: who cannot win disturbs
        nobody.
        """
        assert self.has_vote(), "who has no vote never campaigns"
        assert not isinstance(self.state, Leader), "a leader has nothing to campaign for"
        self.leader = None
        self._restart_timeout()
        candidate = Candidate(self, is_pre_vote=True, connection_lost=connection_lost)
        self.state = candidate
        self.tell("lost its connection to the leader" if connection_lost else reason)
        request = PreVoteRequest(
            candidate.next_term,
            self.log.last_index,
            self.log.last_term,
            connection_lost,
            self.elections.told_commit(self.commit),
        )
        for replica in self._other_voters():
            self.send(replica, request)
        candidate.count(self.replica, True)

    def stand_for_election(self, *, transfer: bool, connection_lost: bool) -> None:
        """Starts the next term as a candidate (5.2).

        The own vote is a promise like any other, and the requests wait for it: no election is won,
        not even by a group of one, with a vote that a crash could undo.
        """
        assert self.has_vote(), "who has no vote never campaigns"
        self._enter_term(self.elections.next_term(self.term, self.replica))
        self.vote = self.replica
        self.leader = None
        self._restart_timeout()
        self.state = Candidate(self, is_pre_vote=False, connection_lost=connection_lost)
        self.tell("transfer" if transfer else "pre-vote won")
        self.promise(self.replica, self.elections.vote(self.log, self.term))
        request = VoteRequest(
            self.term,
            self.log.last_index,
            self.log.last_term,
            transfer,
            connection_lost,
            self.elections.told_commit(self.commit),
        )
        for replica in self._other_voters():
            self.promise(replica, request)

    def become_follower(self, term: int, leader: ReplicaId | None, reason: str) -> None:
        """Follows ``leader``, or nobody yet, in ``term``."""
        assert term >= self.term, "terms never fall"
        assert leader != self.replica, "nobody follows itself"
        if isinstance(self.state, Leader):
            self.hear_log_time(self.state.log_time)  # it may lead again
            self.output.snapshot_targets.clear()
        if term > self.term:
            self._enter_term(term)
        self.output.reads += self.reads.refuse_all()
        self.leader = leader
        self._restart_timeout()
        self.state = Follower(self)
        self.tell(reason)

    def _enter_term(self, term: int) -> None:
        """What was promised in the term before and has not left yet never will: what it spoke of
        may be replaced before it is durable.
        """
        self.term = term
        self.vote = 0
        self.output.messages_after_append.clear()

    def become_leader(self) -> None:
        """Leads the term it was elected for, beginning with a no-op of that term (5.4.2, 8)."""
        assert self.vote == self.replica, "a leader has voted for itself"
        assert isinstance(self.state, Candidate), "leaders are elected"
        assert not self.state.is_pre_vote, "a pre-vote elects nobody"
        assert self.log.last_term < self.term, "one leader per term: it makes the first entry"
        self.leader = self.replica
        self._restart_timeout()
        self.state = Leader(self)
        self.tell("elected")

    def follow(self, leader: ReplicaId) -> None:
        """Has heard the leader of the present term."""
        assert self.leader in (None, leader), "two leaders in one term"
        assert not isinstance(self.state, Leader), "two leaders in one term"
        self.elapsed = 0
        if self.leader is None or not isinstance(self.state, Follower):
            self.become_follower(self.term, leader, "heard the leader")

    def is_voter(self) -> bool:
        """Whether this replica votes in the configuration in force, in either half."""
        return self.replica in self.log.configuration.all_voters()

    def _was_voter(self) -> bool:
        """Whether this replica votes in the newest configuration that it knows to be committed."""
        committed = self.log.configuration_at(self.commit)
        return self.replica in committed.all_voters()

    def _deliverable(self) -> int:
        return self._delivered if self.rebuilding else min(self.commit, self.log.durable)

    def _other_voters(self) -> list[ReplicaId]:
        return sorted(self.log.configuration.all_voters() - {self.replica})

    def _restart_timeout(self) -> None:
        self.elapsed = 0
        self.timeout = self.randomness.randrange(
            self.config.election_ticks_min, self.config.election_ticks_max
        )

    def tell(self, reason: str) -> None:
        """Something about this replica's role is worth a log line."""
        self.output.transitions.append(RoleChange(self.role, self.term, self.leader, reason))


def _is_granted_pre_vote(message: ConsensusMessage) -> bool:
    """Granted pre-votes carry the term that was asked for, which nobody is in yet."""
    return isinstance(message, PreVoteResponse) and message.granted
