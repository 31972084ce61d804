"""Tests of the replica checkers: each Raft invariant is violated once by hand.

``Cluster`` reports the records of three correct replicas to the checkers. Each test makes one
replica misbehave.
"""

from dataclasses import dataclass, replace

import pytest

from kvorum_server.consensus.ready import Role, Status
from kvorum_server.state_machine import MachineStatus
from kvorum_server.storage.record import (
    EntriesAppended,
    HardStateChanged,
    LogCut,
    Record,
    ReplicaCreated,
    ReplicaRetired,
    SnapshotInstalled,
)
from kvorum_server.storage.recovery import Recovered, RecoveredReplica
from kvorum_server.storage.segment import Position
from kvorum_server.types import (
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Envelope,
    HardState,
    Member,
    Message,
    SnapshotMeta,
    VoteRequest,
    VoteResponse,
)
from tests.simulator.checks.checkers import Checkers, Violation

GROUP = 1
NODES = (11, 22, 33)
THREE = Configuration.initial(NODES)


def entry(index: int, term: int = 1, payload: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.COMMANDS, index, 1, payload)


def change(index: int, term: int = 1) -> Entry:
    return Entry(index, term, EntryKind.CONFIGURATION, index, 1, THREE.encode())


def recovered(identity: int, *replicas: RecoveredReplica) -> Recovered:
    """Return the state that a node recovers at startup."""
    return Recovered(
        fresh=not replicas,
        torn_bytes=0,
        identity=identity,
        boot=1,
        bootstrap=None,
        retired={},
        replicas={replica.group: replica for replica in replicas},
        end=Position(1, 64),
    )


class Cluster:
    """Node 11 holds replica 1, node 22 replica 2, node 33 replica 3."""

    def __init__(self) -> None:
        self.checkers = Checkers()
        for replica, identity in enumerate(NODES, 1):
            self.checkers.started(f"n{replica}", recovered(identity))
            self.write(replica, ReplicaCreated(GROUP, replica, 1, THREE))

    def append(self, replica: int, *records: Record) -> None:
        """Append records without syncing them."""
        self.checkers.appended(NODES[replica - 1], records)

    def sync(self, replica: int) -> None:
        """Make all appended records durable."""
        self.checkers.synced(NODES[replica - 1], 99)

    def write(self, replica: int, *records: Record) -> None:
        """Append and sync records."""
        self.append(replica, *records)
        self.sync(replica)

    def log(self, replica: int, *entries: Entry) -> None:
        """Append and sync entries."""
        self.write(replica, EntriesAppended(GROUP, replica, entries))

    def send(self, replica: int, message: Message, target: int = 1) -> None:
        """Report an outgoing message."""
        self.checkers.promised(NODES[replica - 1], Envelope(GROUP, replica, target, message))

    def report_status(
        self,
        replica: int,
        *,
        term: int = 1,
        commit: int = 0,
        applied: int = 0,
        leads: bool = False,
        matched: dict[int, int] | None = None,
        configuration: Configuration = THREE,
        revision: int = 1,
        compacted_revision: int = 0,
    ) -> None:
        """Report the status of a replica after a turn."""
        status = Status(
            replica=replica,
            role=Role.LEADER if leads else Role.FOLLOWER,
            term=term,
            vote=0,
            leader=None,
            commit=commit,
            applied=applied,
            durable=0,
            first_index=1,
            last_index=0,
            configuration=configuration,
            matched=matched or {},
            log_bytes=0,
        )
        machine = MachineStatus(applied, 1, 0, revision, compacted_revision, 0, 0)
        self.checkers.check_status(NODES[replica - 1], GROUP, status, machine)

    def restart(self, replica: int, *entries: Entry, hard_state: HardState = HardState()) -> None:
        """Restart a node so that it recovers `entries`."""
        self.checkers.started(
            f"n{replica}",
            recovered(
                NODES[replica - 1],
                RecoveredReplica(
                    group=GROUP,
                    replica=replica,
                    space=1,
                    hard_state=hard_state,
                    log_start=(0, 0),
                    log_start_stamp=0,
                    configuration=THREE,
                    entries=list(entries),
                    checkpoint_index=0,
                ),
            ),
        )


def agreed(commit: int = 2) -> Cluster:
    """Return a cluster in which leader 1 has committed entries held by replicas 1 and 2."""
    cluster = Cluster()
    entries = [entry(index) for index in range(1, commit + 1)]
    for replica in (1, 2):
        cluster.log(replica, *entries)
    cluster.report_status(1, commit=commit, leads=True, matched={1: commit, 2: commit})
    return cluster


def test_correct_cluster_passes() -> None:
    cluster = agreed()
    cluster.send(2, AppendResponse(1, True, matched_index=2))
    cluster.report_status(2, commit=2, applied=2)
    cluster.restart(2, entry(1), entry(2))
    assert [one.index for one in cluster.checkers.log(GROUP)] == [1, 2]


# --- Terms, votes, leaders ---


def test_two_leaders_in_one_term_are_detected() -> None:
    cluster = Cluster()
    cluster.report_status(1, leads=True)
    with pytest.raises(Violation, match="election safety"):
        cluster.report_status(2, leads=True)


@pytest.mark.parametrize(
    ("new", "expected_error"),
    [
        (HardState(1, 1, 2), "the term decreased"),
        (HardState(2, 3, 2), "a second vote"),
        (HardState(2, 1, 1), "the commit index decreased"),
    ],
)
def test_hard_state_regression_is_detected(new: HardState, expected_error: str) -> None:
    cluster = Cluster()
    cluster.write(1, HardStateChanged(GROUP, 1, HardState(2, 1, 2)))
    with pytest.raises(Violation, match=expected_error):
        cluster.append(1, HardStateChanged(GROUP, 1, new))


def test_vote_sent_before_sync_is_detected() -> None:
    cluster = Cluster()
    cluster.append(2, HardStateChanged(GROUP, 2, HardState(1, 1, 0)))
    with pytest.raises(Violation, match="granted a vote in term 1 before"):
        cluster.send(2, VoteResponse(1, True))
    cluster.sync(2)
    cluster.send(2, VoteResponse(1, True))


def test_vote_request_sent_before_sync_is_detected() -> None:
    cluster = Cluster()
    with pytest.raises(Violation, match="requested votes in term 1 before"):
        cluster.send(1, VoteRequest(1, 0, 0), target=2)


def test_vote_lost_in_restart_is_detected() -> None:
    cluster = Cluster()
    cluster.write(1, HardStateChanged(GROUP, 1, HardState(3, 2, 0)))
    with pytest.raises(Violation, match="recovered"):
        cluster.restart(1, hard_state=HardState(3, 0, 0))


# --- Logs ---


def test_acknowledgement_before_sync_is_detected() -> None:
    cluster = Cluster()
    cluster.append(2, EntriesAppended(GROUP, 2, (entry(1),)))
    with pytest.raises(Violation, match="acknowledged entry 1 before it was durable"):
        cluster.send(2, AppendResponse(1, True, matched_index=1))


def test_acknowledgement_of_replaced_entry_is_detected() -> None:
    cluster = Cluster()
    cluster.log(2, entry(1, term=1))
    cluster.append(2, EntriesAppended(GROUP, 2, (entry(1, term=2),)))
    with pytest.raises(Violation, match="before it was durable"):
        cluster.send(2, AppendResponse(2, True, matched_index=1))


def test_retiring_replica_may_acknowledge_durable_entries() -> None:
    """Until its retirement is synced, a replica still has its log on disk.

    It may therefore acknowledge entry 1, which is in that log, but not entry 2.
    """
    cluster = Cluster()
    cluster.log(2, entry(1))
    cluster.append(2, ReplicaRetired(GROUP, 2))
    cluster.send(2, AppendResponse(1, True, matched_index=1))
    with pytest.raises(Violation, match="acknowledged entry 2 before it was durable"):
        cluster.send(2, AppendResponse(1, True, matched_index=2))


def test_entry_with_two_payloads_is_detected() -> None:
    cluster = Cluster()
    cluster.log(1, entry(1, payload=b"this"))
    with pytest.raises(Violation, match="log matching"):
        cluster.log(2, entry(1, payload=b"that"))


def test_log_gap_is_detected() -> None:
    cluster = Cluster()
    with pytest.raises(Violation, match="leaves a gap"):
        cluster.log(1, entry(2))


def test_synced_entry_lost_in_restart_is_detected() -> None:
    cluster = Cluster()
    cluster.log(1, entry(1), entry(2))
    with pytest.raises(Violation, match="recovered"):
        cluster.restart(1, entry(1))


def test_an_entry_that_was_not_synced_may_be_lost_or_kept() -> None:
    for kept in ((), (entry(1),)):
        cluster = Cluster()
        cluster.append(1, EntriesAppended(GROUP, 1, (entry(1),)))
        cluster.restart(1, *kept)
        assert cluster.checkers.nodes[NODES[0]].durable[GROUP].last == len(kept)


# --- Commits ---


def test_commit_without_quorum_is_detected() -> None:
    cluster = Cluster()
    cluster.log(1, entry(1))
    with pytest.raises(Violation, match=r"only the replicas \[1\] hold durably"):
        cluster.report_status(1, commit=1, leads=True)


def test_commit_without_durable_quorum_is_detected() -> None:
    cluster = Cluster()
    cluster.log(1, entry(1))
    cluster.append(2, EntriesAppended(GROUP, 2, (entry(1),)))
    with pytest.raises(Violation, match=r"only the replicas \[1\]"):
        cluster.report_status(1, commit=1, leads=True)


def test_a_joint_configuration_needs_both_halves() -> None:
    members = (*THREE.members, Member(4, 44), Member(5, 55))
    joint = replace(THREE, voters=(1, 4, 5), outgoing=(1, 2, 3), members=members, next_replica=6)
    cluster = Cluster()
    for replica in (1, 2):
        cluster.log(replica, entry(1))
    with pytest.raises(Violation, match="committed entry 1"):
        cluster.report_status(1, commit=1, leads=True, configuration=joint)


def test_learner_does_not_count_toward_quorum() -> None:
    configuration = replace(THREE, voters=(1, 2), learners=(3,))
    cluster = Cluster()
    for replica in (1, 3):
        cluster.log(replica, entry(1))
    with pytest.raises(Violation, match="committed entry 1"):
        cluster.report_status(1, commit=1, leads=True, configuration=configuration)


def test_lost_disk_does_not_count_toward_quorum() -> None:
    cluster = Cluster()
    for replica in (1, 2):
        cluster.log(replica, entry(1))
    cluster.checkers.lost(NODES[1])
    with pytest.raises(Violation, match=r"only the replicas \[1\]"):
        cluster.report_status(1, commit=1, leads=True)


def test_two_entries_committed_at_one_index_are_detected() -> None:
    cluster = agreed(1)
    cluster.log(3, entry(1, term=2))
    with pytest.raises(Violation, match="state machine safety"):
        cluster.report_status(3, term=2, commit=1)


def test_leader_missing_committed_entry_is_detected() -> None:
    cluster = agreed()
    cluster.log(3, entry(1))
    with pytest.raises(Violation, match=r"leader completeness.*without the committed entry 2"):
        cluster.report_status(3, term=2, leads=True)


def test_unacknowledged_match_index_is_detected() -> None:
    cluster = agreed()
    with pytest.raises(Violation, match="matched index of replica 3 is 2, which that replica"):
        cluster.report_status(1, commit=2, leads=True, matched={1: 2, 2: 2, 3: 2})


def test_match_index_decrease_within_term_is_detected() -> None:
    cluster = agreed()
    with pytest.raises(Violation, match="matched index of replica 2 decreased from 2 to 1"):
        cluster.report_status(1, commit=2, leads=True, matched={1: 2, 2: 1})


def test_overlapping_configuration_changes_are_detected() -> None:
    cluster = Cluster()
    cluster.log(1, entry(1), change(2), change(3))
    with pytest.raises(Violation, match=r"in entry 3 while \[2\] were not committed"):
        cluster.report_status(1, leads=True)


def test_reused_replica_id_is_detected() -> None:
    """Messages of the removed replica with that ID may still be in flight."""
    cluster = Cluster()
    without = replace(THREE, voters=(1, 2), members=THREE.members[:2])
    again = replace(THREE, members=(*without.members, Member(3, 44)))
    for index, configuration in enumerate((THREE, without, again), 1):
        for replica in (1, 2):
            content = replace(change(index), payload=configuration.encode())
            cluster.log(replica, content)
        if configuration is again:
            with pytest.raises(Violation, match="reuses the replica ID 3"):
                cluster.report_status(1, commit=index, leads=True, configuration=without)
        else:
            cluster.report_status(1, commit=index, leads=True, configuration=without)


def test_configuration_change_after_previous_commit_passes() -> None:
    cluster = Cluster()
    for replica in (1, 2):
        cluster.log(replica, change(1))
    cluster.report_status(1, commit=1, leads=True)
    cluster.log(1, change(2))
    cluster.report_status(1, commit=1, leads=True)
    assert len(cluster.checkers.log(GROUP)) == 1


# --- Applied state ---


@dataclass(frozen=True)
class Counters:
    """The progress counters of a replica."""

    term: int = 2
    commit: int = 2
    applied: int = 2
    revision: int = 2
    compacted_revision: int = 2

    def show(self, cluster: Cluster) -> None:
        """Report a status with this object's field values to the checkers, as replica 2."""
        cluster.report_status(
            2,
            term=self.term,
            commit=self.commit,
            applied=self.applied,
            revision=self.revision,
            compacted_revision=self.compacted_revision,
        )


@pytest.mark.parametrize(
    ("counters", "name"),
    [
        (Counters(term=1), "term"),
        (Counters(commit=1, applied=1), "commit"),
        (Counters(applied=1), "applied"),
        (Counters(revision=1), "revision"),
        (Counters(compacted_revision=1), "compacted_revision"),
    ],
)
def test_decreasing_counter_is_detected(counters: Counters, name: str) -> None:
    cluster = agreed()
    Counters().show(cluster)
    with pytest.raises(Violation, match=f"{name} decreased from 2 to 1"):
        counters.show(cluster)


def test_applying_uncommitted_entry_is_detected() -> None:
    cluster = agreed()
    with pytest.raises(Violation, match="the applied index exceeds the commit index"):
        cluster.report_status(2, commit=1, applied=2)


def test_different_status_at_same_index_is_detected() -> None:
    cluster = agreed()
    cluster.report_status(1, commit=2, applied=2, leads=True, revision=3)
    with pytest.raises(Violation, match="node n1 and node n2 differ after the same entries"):
        cluster.report_status(2, commit=2, applied=2, revision=4)


def test_different_rows_at_same_index_are_detected() -> None:
    cluster = agreed()
    cluster.checkers.check_rows(NODES[0], GROUP, 2, b"these")
    cluster.checkers.check_rows(NODES[1], GROUP, 1, b"those")
    with pytest.raises(Violation, match="the rows of node n1 and node n2 differ after entry 2"):
        cluster.checkers.check_rows(NODES[1], GROUP, 2, b"those")


# --- Log compaction, snapshots, replica replacement ---


def test_replacing_compacted_entry_is_detected() -> None:
    cluster = agreed()
    cluster.write(2, LogCut(GROUP, 2, 2, 1, 2, THREE))
    with pytest.raises(Violation, match="replaces an entry that was compacted"):
        cluster.log(2, entry(2, term=2))


def test_snapshot_of_uncommitted_entries_is_detected() -> None:
    cluster = agreed()
    with pytest.raises(Violation, match="a checkpoint covers the uncommitted entry 3"):
        cluster.write(3, SnapshotInstalled(GROUP, 3, 2, SnapshotMeta(3, 1, 3, THREE)))


def test_successor_of_retired_replica_starts_empty() -> None:
    cluster = agreed()
    cluster.report_status(2, commit=2, applied=2)
    cluster.write(2, ReplicaRetired(GROUP, 2))
    cluster.write(2, ReplicaCreated(GROUP, 4, 2, THREE))
    status = cluster.checkers.nodes[NODES[1]].durable[GROUP]
    assert (status.replica, status.last) == (4, 0)
