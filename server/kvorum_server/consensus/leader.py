"""The leader of a group: replicates, counts, confirms reads, hands over. Lives for one term.

What is kept of a follower is bound to this term and thrown away with the object; an answer of an
older term never gets here. Section numbers are those of the Raft paper.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvorum_server.consensus.health import ReplicaHealth
from kvorum_server.consensus.log import entry_bytes
from kvorum_server.consensus.progress import Progress, ProgressState
from kvorum_server.consensus.quorum import has_quorum, quorum_index
from kvorum_server.consensus.ready import ProposeRefusal
from kvorum_server.types import (
    NO_ROUND,
    AppendRequest,
    AppendResponse,
    Committed,
    Configuration,
    ConsensusMessage,
    Entry,
    EntryKind,
    HeartbeatRequest,
    HeartbeatResponse,
    ReplicaId,
    TimeoutNow,
)

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore

STUCK_TIMEOUTS = 3
"""Longest election timeouts without any write of our own becoming durable, or without a state,
before we give up."""

QUIET_TIMEOUTS = 2
"""Longest election timeouts without anything new after which a leader sends half the heartbeats."""
QUIET_BEATS_MIN = 5
"""How many usual heartbeats an election timeout must have room for, if some are to be left out."""

NO_OP_LEVEL = 1
"""A no-op means the same at every feature level: it never stops a replica of an older program."""


class Leader:
    """Replicates, counts, and confirms reads, for one term."""

    def __init__(self, core: "ConsensusCore") -> None:
        self.core = core
        self.followers: dict[ReplicaId, Progress] = {}
        self.health = ReplicaHealth(core, self.followers)
        self.uncommitted_bytes = core.log.bytes_after(core.commit)
        self._unasked: set[ReplicaId] = set()
        """Who has to be asked at the next tick whether we lead, if reads still wait for that."""
        self.transferee: ReplicaId | None = None
        self._transfer_ends_at = 0
        self._replication_due = False
        self._vouched_index = 0
        self._durable = 0
        self._durable_at = self._busy_at = core.ticks
        self._beaten_at = core.now_ms
        self._track_followers()
        self.log_time = core.log_time
        """Advanced by ``ConsensusCore.at``."""
        no_op = self._append(EntryKind.NO_OP, self.log_time, NO_OP_LEVEL, b"")
        self.first_index = no_op.index
        self._began_at = core.ticks

    # --- Input ---

    def tick(self) -> bool:
        """Tells what is committed; now and then sends heartbeats, or steps down."""
        core = self.core
        if self.transferee is not None and core.ticks >= self._transfer_ends_at:
            self.transferee = None
        if self.transferee is None and core.rebuilding and not self._finds_successor():
            core.step_down("has no state, and nobody takes over")
            return True
        every = self.beat_ticks
        has_stood_still = core.now_ms - self._beaten_at > (every + 1) * core.config.tick_ms
        if core.ticks % every == 0 or has_stood_still:
            self._beaten_at = core.now_ms
            self._beat()
            return True
        has_news = False
        unasked, self._unasked = self._unasked, set()
        for replica, progress in self.followers.items():
            commit = min(core.commit, progress.matched)
            if replica in unasked or progress.told_commit < commit:
                has_news = True
                # Only a heartbeat is answered, and a new leader wants to know who has a state.
                if replica in unasked or progress.rebuilding is None:
                    self._send_heartbeat(replica, progress)
                else:
                    self._tell_commit(replica, commit)
        return has_news

    def may_rest(self, ticks: int) -> bool:
        """Whether every follower knows what is committed, and no successor is looked for."""
        core = self.core
        if self.transferee is not None or core.rebuilding or self._unasked:
            return False
        commit = core.commit
        return all(
            progress.told_commit >= min(commit, progress.matched)
            for progress in self.followers.values()
        )

    @property
    def beat_ticks(self) -> int:
        """A heartbeat is due every so many ticks. Where nothing happens half of them are left out:
        an idle node does little else.
        """
        core, config = self.core, self.core.config
        every = config.heartbeat_ticks
        rested = 0 if self.transferee is not None else core.ticks - self._busy_at
        is_quiet = rested > QUIET_TIMEOUTS * config.election_ticks_max
        return (
            2 * every
            if is_quiet and config.election_ticks_min >= QUIET_BEATS_MIN * every
            else every
        )

    def _beat(self) -> None:
        """Heartbeats, unless others should lead: clients look elsewhere then. Reads do not rely on
        this check, each is confirmed by a round of its own.
        """
        core = self.core
        if not self.health.hears_quorum():
            core.become_follower(core.term, None, "heard no quorum for an election timeout")
        elif self._is_stuck():
            core.step_down("its own writes do not become durable")
        else:
            self._ask_for_freshness()
            core.reads.confirmers = frozenset()  # others may be quicker by now
            if not self._all_have_everything():
                self._busy_at = core.ticks
            self._unasked.clear()
            for replica, progress in self.followers.items():
                self._send_heartbeat(replica, progress)

    def _all_have_everything(self) -> bool:
        last = self.core.log.last_index
        return all(progress.matched == last for progress in self.followers.values())

    def _finds_successor(self) -> bool:
        """Without a state: hands over to the voter that has one, and the most of the log. False
        when nobody was found in time.
        """
        core = self.core
        timeout = core.config.election_ticks_max
        waited = core.ticks - self._began_at
        able = [(self.followers[one].matched, one) for one in self.health.with_state()]
        if waited < STUCK_TIMEOUTS * timeout:
            for _, replica in sorted(able, reverse=True):
                if self.transfer(replica):
                    return True
        return waited < timeout

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Messages of the own term; replicas that are no members are not heard."""
        is_from_leader = isinstance(message, (AppendRequest, HeartbeatRequest, Committed))
        assert not is_from_leader, "two leaders in one term"
        progress = self.followers.get(source)
        if progress is None or not isinstance(message, (AppendResponse, HeartbeatResponse)):
            return  # the latter are votes that came after the election was won
        progress.heard_at = self.core.ticks
        progress.has_answered = True
        if isinstance(message, AppendResponse):
            self._append_answered(source, progress, message)
        else:
            self._heartbeat_answered(source, progress, message)

    def propose(
        self, kind: EntryKind, stamp: int, level: int, payload: bytes
    ) -> Entry | ProposeRefusal:
        """Appends an entry unless a transfer is under way or too much waits to be committed."""
        if self.transferee is not None or self.core.rebuilding:
            return ProposeRefusal.TRANSFERRING
        config = self.core.config
        # What is not committed cannot be cut: if it made a log overlong, that log would stay so.
        too_much = self.uncommitted_bytes > min(config.log_inflight_bytes_max, config.log_bytes_max)
        if too_much or self.core.log_is_overlong:
            return ProposeRefusal.LOG_FULL
        return self._append(kind, stamp, level, payload)

    def reconfigure(
        self, configuration: Configuration, stamp: int, level: int
    ) -> Entry | ProposeRefusal:
        """Appends a configuration entry once the one before and an own entry are committed."""
        core = self.core
        if self.transferee is not None or core.rebuilding:
            return ProposeRefusal.TRANSFERRING
        if core.commit < max(self.first_index, core.log.configuration_index):
            return ProposeRefusal.RECONFIGURING
        entry = self._append(EntryKind.CONFIGURATION, stamp, level, configuration.encode())
        assert core.log.configuration == configuration, "in force from its append on"
        self._track_followers()
        # Those who have not answered a read round yet may be no voters any more.
        self._confirm_round()
        return entry

    def transfer(self, target: ReplicaId) -> bool:
        """Hands over to ``target`` as soon as it has the whole log (thesis 3.10)."""
        core = self.core
        progress = self.followers.get(target)
        if progress is None or target not in core.log.configuration.voters:
            return False
        silent = core.ticks - progress.heard_at >= core.config.election_ticks_min
        if self.transferee is not None or silent or progress.state is ProgressState.SNAPSHOT:
            return False
        self.transferee = target
        self._transfer_ends_at = core.ticks + core.config.election_ticks_min
        self._hand_over(progress)
        return True

    def has_state_again(self) -> None:
        """Those that have waited in vain for a snapshot may have one."""
        for replica in self.followers:
            self.snapshot_failed(replica)

    def all_applied(self) -> None:
        """The whole log is applied: who waits to take over may do so."""
        if self.transferee is not None:
            self._hand_over(self.followers[self.transferee])

    def snapshot_failed(self, target: ReplicaId) -> None:
        """Looks for the replica at the end of the log: its refusal tells where it really is."""
        progress = self.followers.get(target)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            progress.become_probe(self.core.log.last_index + 1)
            self._replication_due = True

    # --- Output ---

    def has_work(self) -> bool:
        """Whether ``flush`` would send anything."""
        if self._may_serve_reads() and self.core.reads.can_start():
            return True
        if next(self._uninformed(), None) is not None:
            return True
        return self._replication_due and any(map(self._can_send, self.followers.values()))

    def flush(self) -> None:
        """Once a turn: sends what it appended, before our own fsync is done, and one read round for
        all of its reads.
        """
        core = self.core
        if self._replication_due:
            self._replication_due = False
            requests: dict[tuple[int, int], AppendRequest] = {}
            for replica, progress in self.followers.items():
                self._replicate(replica, progress, requests)
        if self._may_serve_reads() and core.reads.can_start():
            self._start_round()
            self._ask_quickest()
            self._confirm_round()
        for replica, commit in self._uninformed():
            self._tell_commit(replica, commit)

    def matched(self) -> dict[ReplicaId, int]:
        """What is durable where: for ourselves as far as our own writes have been confirmed."""
        matched = {replica: progress.matched for replica, progress in self.followers.items()}
        matched[self.core.replica] = self.core.log.durable
        return matched

    def check_invariants(self) -> None:
        """Raises AssertionError when the leader contradicts itself."""
        core = self.core
        assert self.core.state is self
        assert list(self.followers) == sorted(self.followers), "sends in ascending order"
        assert core.log.term_of(self.first_index) in (core.term, None), "the term began here"
        for progress in self.followers.values():
            progress.check_invariants()
            assert progress.matched <= core.log.last_index
        assert self.uncommitted_bytes == core.log.bytes_after(core.commit)

    # --- Replication ---

    def _append(self, kind: EntryKind, stamp: int, level: int, payload: bytes) -> Entry:
        core = self.core
        assert stamp >= core.log.last_stamp, "log time never falls"
        entry = Entry(core.log.last_index + 1, core.term, kind, stamp, level, payload)
        core.log.append(entry)
        self.uncommitted_bytes += entry_bytes(entry)
        self._replication_due = True
        self._busy_at = core.ticks
        return entry

    def _track_followers(self) -> None:
        """Keeps a Progress, in ascending order, for every other replica in the configuration."""
        core = self.core
        configuration, before = core.log.configuration, dict(self.followers)
        self.followers.clear()
        for replica in configuration.replicas():
            if replica != core.replica:
                progress = before.get(replica) or Progress(core.log.last_index + 1, core.ticks)
                progress.is_learner = replica in configuration.learners
                self.followers[replica] = progress
        self._replication_due = True

    def _can_send(self, progress: Progress) -> bool:
        """Whether there is something to send, a first probe at least, and room for it.

        A replica whose disk is full gets nothing while the others can do without it: what is left
        of its disk is for what frees space.
        """
        if progress.disk_full and self.health.quorum_has_room():
            return False
        news = progress.next_index <= self._end_for(progress)
        return progress.may_send(self.core.config.append_inflight_max) and (
            news or progress.state is ProgressState.PROBE
        )

    def _end_for(self, progress: Progress) -> int:
        """The last entry that a follower may have now. A learner gets what is committed: there may
        be a configuration that counts on its vote and that it does not know, and with entries that
        nobody else has it would refuse all who can lead.
        """
        core = self.core
        return core.commit if progress.is_learner else core.log.last_index

    def _replicate(
        self,
        replica: ReplicaId,
        progress: Progress,
        requests: dict[tuple[int, int], AppendRequest],
    ) -> None:
        """Sends what the window allows, in as few requests as ``append_bytes_max`` allows.
        Followers at the same place get the very same request.
        """
        core = self.core
        log, end = core.log, self._end_for(progress)
        while self._can_send(progress):
            previous = progress.next_index - 1
            if previous < log.start_index:
                progress.become_snapshot()
                self._want_snapshot(replica)
                return
            request = requests.get((previous, end))
            if request is None:
                request = requests[previous, end] = self._request_after(previous, end)
            core.send(replica, request)
            last = previous + len(request.entries)
            progress.sent(last)
            progress.told_commit = max(progress.told_commit, min(core.commit, last))

    def _want_snapshot(self, replica: ReplicaId) -> None:
        if not self.core.rebuilding:
            self.core.output.snapshot_targets.append(replica)

    def _request_after(self, previous: int, end: int) -> AppendRequest:
        log = self.core.log
        term = log.term_of(previous)
        assert term is not None, "the entry before is cut or missing"
        entries = log.slice(previous + 1, self.core.config.append_bytes_max)
        entries = entries[: max(0, end - previous)]
        return AppendRequest(self.core.term, previous, term, entries, self.core.commit)

    def _uninformed(self) -> Iterator[tuple[ReplicaId, int]]:
        """Who is watched and holds more that is committed than it knows, and how much; nobody while
        entries are under way that can say so, or before our own clients have been served.

        All others learn it from the next entries, or at the next tick. Where clients watch,
        somebody waits for what is applied; elsewhere every lone put would pay for nothing.
        """
        commit = self.core.commit
        if commit == self.core.log.last_index == self.core.applied_index:
            for replica, progress in self.followers.items():
                if progress.watched and progress.told_commit < min(commit, progress.matched):
                    yield replica, min(commit, progress.matched)

    def _tell_commit(self, replica: ReplicaId, commit: int) -> None:
        """Nobody answers; if it is lost, the next heartbeat says the same."""
        self.followers[replica].told_commit = commit
        self.core.send(replica, Committed(self.core.term, commit))

    def _send_probe(self, replica: ReplicaId, previous: int) -> None:
        """An append without entries: does the follower hold everything up to ``previous``?"""
        term = self.core.log.term_of(previous)
        assert term is not None, "the entry before is cut or missing"
        probe = AppendRequest(self.core.term, previous, term, (), self.core.commit)
        self.core.send(replica, probe)

    def _send_heartbeat(self, replica: ReplicaId, progress: Progress) -> None:
        core = self.core
        commit = min(core.commit, progress.matched)
        progress.told_commit = max(progress.told_commit, commit)
        # Only who holds all that was committed when the round began is as fresh as that.
        vouched_at = progress.vouched_at if commit >= self._vouched_index else 0
        heartbeat = HeartbeatRequest(
            core.term,
            commit,
            core.reads.round,
            vouched_at,
            core.disk_full,
            core.log_time,
        )
        core.send(replica, heartbeat)

    def _append_answered(
        self, source: ReplicaId, progress: Progress, response: AppendResponse
    ) -> None:
        core = self.core
        if not response.accepted:
            common, _ = core.log.agreement(response.hint_index, response.hint_term)
            progress.refused(response.refused_index, common)
            self._replication_due |= self._can_send(progress)
            return
        assert response.matched_index <= core.log.last_index, "acknowledged more than was sent"
        news = progress.accepted(response.matched_index, core.log.start_index)
        self._replication_due |= self._can_send(progress)
        if not news:
            return
        if progress.state is ProgressState.SNAPSHOT:
            # It has moved, and what follows is cut all the same: it needs a newer snapshot.
            self._want_snapshot(source)
        if source == self.transferee:
            self._hand_over(progress)
        self.advance_commit()

    def _heartbeat_answered(
        self, source: ReplicaId, progress: Progress, response: HeartbeatResponse
    ) -> None:
        """A sign of life: the moment to find out what was lost on the way.

        A probe is repeated. Who has requests under way is asked with an empty append whether all of
        them have arrived; if not, it is probed. Who waits for a snapshot is asked the same at the
        start of the log, so that it comes back by itself however the news of its installation was
        lost.
        """
        core = self.core
        progress.sent_at = response.sent_at
        self._replication_due |= progress.disk_full  # it may have room again, or be needed
        progress.disk_full = response.disk_full
        progress.watched = response.watched
        progress.rebuilding = response.rebuilding
        if progress.state is ProgressState.PROBE:
            progress.lost_probes += progress.probing
            progress.probing = False
            self._replication_due = True
        elif progress.state is ProgressState.SNAPSHOT:
            self._send_probe(source, core.log.start_index)
        elif progress.inflight:
            self._send_probe(source, max(progress.next_index - 1, core.log.start_index))
        if source == self.transferee:
            self._hand_over(progress)
        core.reads.acknowledge(source, response.round)
        self._confirm_round()

    # --- Read rounds ---

    def _ask_for_freshness(self) -> None:
        """A round for nobody's read, when there are answers of followers to vouch for. A newer one
        may have an earlier time: a clock begins anew with its machine.
        """
        if self._may_serve_reads() and self.core.reads.round is NO_ROUND:
            followers = self.followers.values()
            if any(progress.sent_at != progress.vouched_at for progress in followers):
                self._start_round()

    def _start_round(self) -> None:
        core = self.core
        core.reads.start(core.commit, core.replica)
        if core.reads.has_reads:
            self._busy_at = core.ticks
        for progress in self.followers.values():
            progress.asked_at = progress.sent_at

    def _ask_quickest(self) -> None:
        """Asks those who have confirmed the last reads, if they are a quorum, and spares the others
        the work. Nobody is waited for beyond the next tick: then the others are asked as well.
        """
        core = self.core
        asked = core.reads.confirmers - core.disconnected
        if not has_quorum(core.log.configuration, asked):
            asked = frozenset(self.followers)
        for replica, progress in self.followers.items():
            if replica in asked:
                self._send_heartbeat(replica, progress)
            else:
                self._unasked.add(replica)

    def _confirm_round(self) -> None:
        """Serves the reads of a round that a quorum has answered. What followers had sent before it
        began they had sent while we led: whatever was committed by then, we had committed."""
        core = self.core
        was_under_way = core.reads.round is not NO_ROUND
        core.output.reads += core.reads.confirmed(core.log.configuration)
        if was_under_way and core.reads.round is NO_ROUND:
            self._unasked.clear()
            self._vouched_index = core.reads.index
            for progress in self.followers.values():
                progress.vouched_at = progress.asked_at

    # --- Counting ---

    def advance_commit(self) -> None:
        """Commits what a quorum holds durably, if it is of the own term (5.4.2); entries of earlier
        terms are committed with it.
        """
        core = self.core
        index = quorum_index(core.log.configuration, self.matched())
        if index <= core.commit or core.log.term_of(index) != core.term:
            return
        newly = core.log.entries(core.commit + 1, index)
        self.uncommitted_bytes -= sum(map(entry_bytes, newly))
        assert self.uncommitted_bytes >= 0, "no entry is committed twice"
        core.commit_to(index)
        self._replication_due |= bool(core.log.configuration.learners)
        removed = core.replica not in core.log.configuration.all_voters()
        if removed and core.log.configuration_index <= index:
            for replica, progress in self.followers.items():
                self._send_heartbeat(replica, progress)
            core.step_down()

    def _may_serve_reads(self) -> bool:
        """Only once an own entry is committed does the commit index cover the terms before."""
        return self.core.commit >= self.first_index

    def _is_stuck(self) -> bool:
        """Whether others should lead, because what we append here has long not become durable.

        Heartbeats need no disk: a stuck one would otherwise keep a leader that applies and answers
        nothing. When a disk is *full* reads go on, and a voter with room is asked to lead.
        """
        log = self.core.log
        idle = log.durable == log.last_index
        if idle or log.durable != self._durable or self.core.disk_full or not self.followers:
            self._durable, self._durable_at = log.durable, self.core.ticks
        waited = self.core.ticks - self._durable_at
        return waited >= STUCK_TIMEOUTS * self.core.config.election_ticks_max

    def _hand_over(self, progress: Progress) -> None:
        """Sends TimeoutNow to a transferee that has everything; again, because it may be lost.

        What is not applied yet when the term ends is uncertain to our clients: they come first, if
        we can answer them at all.
        """
        core = self.core
        assert self.transferee is not None, "nobody was asked to take over"
        last = core.log.last_index
        can_apply = not (core.disk_full or core.rebuilding)
        if progress.matched == last and (core.applied_index == last or not can_apply):
            core.send(self.transferee, TimeoutNow(core.term))
