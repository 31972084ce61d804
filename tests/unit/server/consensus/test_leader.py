"""A leader in isolation: messages, commit counting and stepping down.

The scripts in ``tests/scripts/consensus`` cover the interaction with followers.
"""

import random
from dataclasses import replace

import pytest

from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.health import LOST_PROBES_MAX
from kvorum_server.consensus.log import ENTRY_OVERHEAD_BYTES
from kvorum_server.consensus.raft import Raft
from kvorum_server.consensus.ready import (
    ImpossibleMessage,
    ProposeRejection,
    ReadReady,
    Ready,
    Role,
)
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Committed,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    PreVoteResponse,
    ReadRound,
    VoteRequest,
    VoteResponse,
)

CONFIG = Config(
    heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20, log_inflight_bytes_max=300
)
THREE = Configuration.initial((11, 12, 13))


def drain(raft: ConsensusCore) -> Ready:
    """Collect all output of a replica, treating its writes as immediately durable."""
    total = Ready()
    while raft.has_ready():
        ready = raft.ready()
        if ready.entries:
            raft.appended(ready.entries[-1].index, ready.entries[-1].term)
        for target, message in ready.messages_after_append:
            if target == raft.replica:
                raft.step(raft.replica, message)
            else:
                total.messages_after_append.append((target, message))
        total.messages += ready.messages
        total.committed += ready.committed
        total.reads += ready.reads
        if ready.committed:
            raft.applied(ready.committed[-1].index)
    raft.check_invariants()
    return total


def role_of(raft: ConsensusCore) -> Role:
    """Return the current role; a call avoids type narrowing across steps."""
    return raft.role


def elected_leader(
    configuration: Configuration = THREE, *, config: Config = CONFIG
) -> tuple[ConsensusCore, Ready]:
    """Return replica 1, unanimously elected in term 1, and its first output."""
    raft = ConsensusCore(
        elections=Raft(),
        replica=1,
        boot=1,
        config=config,
        randomness=random.Random(1),
        configuration=configuration,
        hard_state=HardState(),
        log_start=(0, 0),
    )
    while raft.role is Role.FOLLOWER:
        raft.tick()
    for voter in sorted(configuration.all_voters() - {1}):
        raft.step(voter, PreVoteResponse(1, True))
    drain(raft)
    for voter in sorted(configuration.all_voters() - {1}):
        raft.step(voter, VoteResponse(1, True))
    output = drain(raft)
    assert role_of(raft) is Role.LEADER
    return raft, output


def test_new_leader_appends_no_op() -> None:
    _, output = elected_leader()
    no_op = Entry(1, 1, EntryKind.NO_OP, 0, OLDEST_LEVEL, b"")
    request = AppendRequest(1, 0, 0, (no_op,), 0)
    assert output.messages == [(2, request), (3, request)]


def test_followers_at_same_index_share_one_request() -> None:
    _, output = elected_leader()
    (_, to_second), (_, to_third) = output.messages
    assert to_second is to_third, "a shared request is encoded once"


def test_the_leader_counts_itself_once_its_write_is_durable() -> None:
    raft, _ = elected_leader()
    raft.step(2, AppendResponse(1, True, matched_index=1))
    drain(raft)
    entry = raft.propose(EntryKind.COMMANDS, 0, 1, b"x")
    assert isinstance(entry, Entry)
    ready = raft.ready()
    assert ready.entries == [entry]
    assert len(ready.messages) == 1, "to the follower that is not being probed"
    raft.step(2, AppendResponse(1, True, matched_index=2))
    assert raft.status().commit == 1
    raft.appended(2, 1)
    assert raft.status().commit == 2


def test_deposed_leader_sends_no_snapshot() -> None:
    """A snapshot request and a higher term can arrive in the same turn."""
    raft, _ = elected_leader()
    raft.step(2, AppendResponse(1, True, matched_index=1))
    drain(raft)
    raft.propose(EntryKind.COMMANDS, 0, 1, b"x")
    drain(raft)
    raft.step(2, AppendResponse(1, True, matched_index=2))
    drain(raft)
    raft.compact(2)
    raft.step(3, AppendResponse(1, False, refused_index=0))
    assert raft.ready().snapshot_targets == [3]
    raft.step(3, AppendResponse(1, True, matched_index=1))
    raft.step(2, HeartbeatRequest(2, 0))
    assert raft.ready().snapshot_targets == []


def test_acknowledgement_beyond_sent_index_asserts() -> None:
    raft, _ = elected_leader()
    with pytest.raises(ImpossibleMessage, match="more than was sent"):
        raft.step(2, AppendResponse(1, True, matched_index=2))


def test_second_leader_in_same_term_asserts() -> None:
    raft, _ = elected_leader()
    with pytest.raises(ImpossibleMessage, match="two leaders"):
        raft.step(2, HeartbeatRequest(1, 0))


def test_responses_from_non_members_are_ignored() -> None:
    raft, _ = elected_leader()
    raft.step(9, AppendResponse(1, True, matched_index=1))
    raft.step(9, HeartbeatResponse(1))
    assert not raft.has_ready()


def read_rounds(raft: ConsensusCore) -> dict[int, ReadRound]:
    """Return, for each follower, the read round in the heartbeat sent to it. A read round
    identifies the heartbeats with which the leader confirms its leadership before serving reads.
    """
    sent = drain(raft).messages
    return {
        target: message.round for target, message in sent if isinstance(message, HeartbeatRequest)
    }


def test_read_round_uses_fastest_follower_then_all_at_next_tick() -> None:
    raft, _ = elected_leader()
    for follower in (2, 3):
        raft.step(follower, AppendResponse(1, True, matched_index=1))
    drain(raft)
    if raft.ticks % CONFIG.heartbeat_ticks == 0:
        raft.tick()
        drain(raft)
    assert raft.read(1)
    rounds = read_rounds(raft)
    assert set(rounds) == {2, 3}, "the fastest follower is not known yet"
    raft.step(3, HeartbeatResponse(1, rounds[3], 1))
    assert drain(raft).reads == [ReadReady(1, 1)]
    assert raft.read(2)
    assert set(read_rounds(raft)) == {3}
    raft.connection_lost(3)
    raft.tick()
    rounds = read_rounds(raft)
    assert 2 in rounds, "replica 3 is slow or down"
    raft.step(2, HeartbeatResponse(1, rounds[2], 1))
    assert drain(raft).reads == [ReadReady(2, 1)]
    assert raft.read(3)
    assert set(read_rounds(raft)) >= {2}


def test_leader_steps_down_on_higher_term_but_not_on_vote_request() -> None:
    raft, _ = elected_leader()
    raft.step(2, VoteRequest(7, 9, 6))
    assert role_of(raft) is Role.LEADER, "a live leader ignores vote requests"
    raft.step(2, HeartbeatResponse(7))
    assert (role_of(raft), raft.term) == (Role.FOLLOWER, 7)


def test_heartbeat_commit_index_never_exceeds_follower_log() -> None:
    raft, _ = elected_leader()
    raft.step(2, AppendResponse(1, True, matched_index=1))
    drain(raft)
    raft.tick()
    assert drain(raft).messages == [(2, HeartbeatRequest(1, 1))], "only n2 has a new commit index"
    raft.tick()
    assert drain(raft).messages == [(2, HeartbeatRequest(1, 1)), (3, HeartbeatRequest(1, 0))]


def test_heartbeat_echo_follows_follower_clock_reset() -> None:
    raft, _ = elected_leader()
    for replica in (2, 3):
        raft.step(replica, AppendResponse(1, True, matched_index=1))
    for clock in (900_000, 5):  # before and after the followers reboot
        echoes = {}
        for _ in range(4 * raft.config.heartbeat_ticks):
            raft.tick()
            for replica, message in drain(raft).messages:
                if isinstance(message, HeartbeatRequest):
                    echoes[replica] = message.echo
                    raft.step(replica, HeartbeatResponse(1, message.round, sent_at=clock))
        assert echoes == {2: clock, 3: clock}


def test_responsive_follower_gets_commit_notice_without_heartbeat() -> None:
    raft, _ = elected_leader()
    for replica in (2, 3):
        raft.step(replica, AppendResponse(1, True, matched_index=1))
    raft.step(2, HeartbeatResponse(1))
    drain(raft)
    raft.tick()
    assert drain(raft).messages == [(2, Committed(1, 1)), (3, HeartbeatRequest(1, 1))]
    raft.tick()
    assert (2, HeartbeatRequest(1, 1)) in drain(raft).messages, "the notice may have been lost"


def test_watched_follower_gets_commit_notice_when_nothing_is_in_flight() -> None:
    raft, _ = elected_leader()
    for replica in (2, 3):
        raft.step(replica, AppendResponse(1, True, matched_index=1))
        raft.step(replica, HeartbeatResponse(1, watched=replica == 2))
    drain(raft)
    first, second = (raft.propose(EntryKind.COMMANDS, 0, 1, b"x") for _ in range(2))
    assert isinstance(first, Entry)
    assert isinstance(second, Entry)
    drain(raft)
    for replica in (2, 3):
        raft.step(replica, AppendResponse(1, True, matched_index=first.index))
    assert not drain(raft).messages, "the second entry is still in flight"
    for replica in (2, 3):
        raft.step(replica, AppendResponse(1, True, matched_index=second.index))
    assert drain(raft).messages == [(2, Committed(1, second.index))], "n3 has no watches"
    assert not raft.has_ready(), "the notice is sent once"


def test_uncommitted_entries_never_make_log_overlong() -> None:
    """A log is *overlong* if it is so large that it accepts no entries until it is compacted.
    Uncommitted entries cannot be compacted, so counting them could block the log forever.
    """
    large_window = replace(CONFIG, log_inflight_bytes_max=1 << 20, log_bytes_max=1000)
    raft, _ = elected_leader(config=large_window)
    while isinstance(raft.propose(EntryKind.COMMANDS, 0, 1, b"x" * 100), Entry):
        assert not raft.log_is_overlong
    assert not raft.log_is_overlong


def test_uncommitted_bytes_are_limited() -> None:
    raft, _ = elected_leader()
    big = b"x" * (300 - ENTRY_OVERHEAD_BYTES)
    assert isinstance(raft.propose(EntryKind.COMMANDS, 0, 1, big), Entry)
    assert raft.propose(EntryKind.COMMANDS, 0, 1, b"") is ProposeRejection.LOG_FULL
    drain(raft)
    raft.step(2, AppendResponse(1, True, matched_index=2))
    assert isinstance(raft.propose(EntryKind.COMMANDS, 0, 1, b""), Entry)
    drain(raft)


def test_log_time_never_decreases() -> None:
    raft, _ = elected_leader()
    raft.propose(EntryKind.COMMANDS, 50, 1, b"")
    with pytest.raises(AssertionError, match="log time"):
        raft.propose(EntryKind.COMMANDS, 49, 1, b"")


def test_leader_without_responses_steps_down_after_timeout() -> None:
    raft, _ = elected_leader()
    for _ in range(CONFIG.election_ticks_max - 1):
        raft.tick()
    assert role_of(raft) is Role.LEADER
    raft.tick()
    assert role_of(raft) is Role.FOLLOWER
    assert raft.leader is None


def test_single_voter_leader_never_steps_down() -> None:
    raft, _ = elected_leader(Configuration.initial((11,)))
    assert raft.status().commit == 1
    for _ in range(3 * CONFIG.election_ticks_max):
        raft.tick()
    assert role_of(raft) is Role.LEADER


def test_full_disks_are_known_to_the_leader() -> None:
    raft, _ = elected_leader()
    raft.step(3, HeartbeatResponse(1, disk_full=True))
    assert raft.status().full_replicas == {3}
    raft.disk_full = True
    raft.step(3, HeartbeatResponse(1))
    assert raft.status().full_replicas == {1}


def test_follower_ignoring_appends_does_not_count_as_having_space() -> None:
    """Replica 3 has a full disk, and replica 2 responds to heartbeats but not to appends. The
    leader must conclude that no quorum can store new entries.
    """
    raft, _ = elected_leader()
    raft.step(3, HeartbeatResponse(1, disk_full=True))
    assert raft.quorum_has_space(), "a new leader assumes that replica 2 accepts entries"
    for _ in range(LOST_PROBES_MAX):
        raft.ready()
        assert raft.quorum_has_space()
        raft.step(2, HeartbeatResponse(1))
    assert not raft.quorum_has_space(), "the quorum needs the replica with the full disk"


def leader_with_backlog(backlog_bytes: int) -> ConsensusCore:
    """Return a leader that has committed `backlog_bytes` without replica 3, whose disk is full."""
    config = replace(CONFIG, disk_reserve_bytes=8_000, log_inflight_bytes_max=10_000)
    raft, _ = elected_leader(config=config)
    for follower in (2, 3):
        raft.step(follower, AppendResponse(1, True, 1))
    raft.step(3, HeartbeatResponse(1, disk_full=True))
    raft.propose(EntryKind.COMMANDS, 0, OLDEST_LEVEL, bytes(backlog_bytes - ENTRY_OVERHEAD_BYTES))
    assert receivers_of_entries(raft) == {2}
    raft.step(2, AppendResponse(1, True, 2))
    drain(raft)
    assert raft.commit == 2
    return raft


def receivers_of_entries(raft: ConsensusCore) -> set[int]:
    messages = drain(raft).messages
    return {target for target, sent in messages if isinstance(sent, AppendRequest) and sent.entries}


@pytest.mark.parametrize(("backlog_bytes", "receivers"), [(1000, {2, 3}), (1001, {2})])
def test_full_follower_gets_only_a_backlog_that_fits_its_reserve(backlog_bytes, receivers) -> None:
    raft = leader_with_backlog(backlog_bytes)
    raft.step(2, HeartbeatResponse(1, disk_full=True))
    raft.propose(EntryKind.COMMANDS, 0, OLDEST_LEVEL, b"delete")
    assert receivers_of_entries(raft) == receivers


def test_full_follower_gets_a_large_backlog_if_the_quorum_needs_it() -> None:
    raft = leader_with_backlog(5000)
    for _ in range(CONFIG.election_ticks_max):  # replica 2 is silent
        raft.step(3, HeartbeatResponse(1, disk_full=True))
        assert not receivers_of_entries(raft)
        raft.tick()
    raft.step(3, HeartbeatResponse(1, disk_full=True))
    assert receivers_of_entries(raft) == {3}
