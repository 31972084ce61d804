"""Tests for the leader's record of a follower's replication progress: the states PROBE, REPLICATE
and SNAPSHOT, and late or duplicate responses.
"""

from kvorum_server.consensus.progress import Progress, ProgressState


def replicating(matched: int = 5) -> Progress:
    progress = Progress(next_index=matched + 1, responded_at=0)
    progress.sent(matched)
    progress.accepted(matched, 0)
    assert progress.state is ProgressState.REPLICATE
    return progress


def test_one_probe_at_a_time() -> None:
    progress = Progress(next_index=6, responded_at=0)
    assert progress.may_send(8)
    progress.sent(9)
    assert not progress.may_send(8)
    assert progress.next_index == 6, "a probe must not advance next_index"


def test_an_accepted_probe_opens_the_pipeline() -> None:
    progress = Progress(next_index=6, responded_at=0)
    progress.sent(9)
    assert progress.accepted(9, 0)
    assert (progress.state, progress.matched, progress.next_index) == (
        ProgressState.REPLICATE,
        9,
        10,
    )


def test_accepted_probe_without_progress_opens_pipeline() -> None:
    progress = replicating(5)
    progress.become_probe(6)
    progress.sent(5)
    assert not progress.accepted(5, 0)
    assert progress.state is ProgressState.REPLICATE


def test_window_limits_appends_in_flight() -> None:
    progress = replicating(5)
    progress.sent(6)
    progress.sent(7)
    assert not progress.may_send(2)
    progress.accepted(6, 0)
    assert progress.may_send(2)
    assert list(progress.inflight) == [7]


def test_matched_index_never_decreases() -> None:
    progress = replicating(5)
    progress.sent(8)
    progress.accepted(8, 0)
    assert not progress.accepted(6, 0), "a stale response is not progress"
    assert progress.matched == 8
    assert progress.next_index == 9


def test_rejection_moves_next_index_to_hint() -> None:
    progress = Progress(next_index=11, responded_at=0)
    progress.sent(11)
    progress.rejected(10, common_index=4)
    assert (progress.state, progress.next_index) == (ProgressState.PROBE, 5)
    assert progress.may_send(8)


def test_rejection_lowers_next_index_by_at_least_one() -> None:
    progress = Progress(next_index=11, responded_at=0)
    progress.sent(11)
    progress.rejected(10, common_index=10)
    assert progress.next_index == 10


def test_rejection_never_moves_below_matched_index() -> None:
    progress = replicating(5)
    progress.sent(9)
    progress.rejected(9, common_index=2)
    assert (progress.state, progress.next_index) == (ProgressState.PROBE, 6)


def test_stale_rejections_are_ignored() -> None:
    progress = replicating(5)
    progress.rejected(5, common_index=1)
    assert progress.state is ProgressState.REPLICATE
    progress.become_probe(9)
    progress.rejected(20, common_index=1)
    assert progress.next_index == 9, "the probe was sent after entry 8"


def test_nothing_is_sent_during_a_snapshot() -> None:
    progress = replicating(5)
    progress.become_snapshot()
    assert not progress.may_send(8)
    progress.rejected(7, common_index=3)
    assert progress.state is ProgressState.SNAPSHOT


def test_acknowledged_snapshot_resumes_replication() -> None:
    progress = replicating(5)
    progress.become_snapshot()
    assert progress.accepted(30, log_start=20)
    assert (progress.state, progress.next_index) == (ProgressState.REPLICATE, 31)


def test_outdated_snapshot_does_not_resume_replication() -> None:
    progress = replicating(5)
    progress.become_snapshot()
    assert progress.accepted(15, log_start=20)
    assert progress.state is ProgressState.SNAPSHOT
    assert progress.matched == 15
