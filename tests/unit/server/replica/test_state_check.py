"""The leader compares the state hashes of the replicas and notifies those that differ."""

from dataclasses import replace

import pytest

from kvorum_server.replica.state_check import (
    RESEND_TICKS,
    RESENDS,
    StateCheckResult,
    compare_hashes,
)
from kvorum_server.storage.rows import Table, table_prefix
from kvorum_server.types import Configuration, Member, SnapshotChunk, StateDamage, StateHash
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, Sent, Trio, put, trio

TRIO = Configuration.initial((11, 22, 33))
FIVE = Configuration.initial((11, 22, 33, 44, 55))
WITH_LEARNER = Configuration.initial((11, 22, 33), (44,))
JOINT = Configuration(
    (3, 4, 5), (1, 2, 3), (), tuple(Member(n, n) for n in range(1, 6)), next_replica=6
)


@pytest.mark.parametrize(
    ("configuration", "answers", "agreed", "differing", "missing"),
    [
        (TRIO, {1: 7, 2: 7, 3: 7}, 7, (), ()),
        (TRIO, {1: 7, 2: 7, 3: 8}, 7, (3,), ()),
        (TRIO, {1: 8, 2: 7, 3: 7}, 7, (1,), ()),
        (TRIO, {1: 7, 2: 7}, 7, (), (3,)),
        (TRIO, {1: 7, 2: 8}, None, (1, 2), (3,)),
        (TRIO, {1: 7}, None, (), (2, 3)),
        (TRIO, {1: 7, 2: 8, 3: 9}, None, (1, 2, 3), ()),
        (FIVE, {1: 7, 2: 7, 3: 8, 4: 8, 5: 7}, 7, (3, 4), ()),
        (FIVE, {1: 7, 2: 7, 3: 8, 4: 8}, None, (1, 2, 3, 4), (5,)),
        # A learner does not count toward the quorum, but its hash is checked.
        (WITH_LEARNER, {1: 7, 2: 7, 3: 7, 4: 8}, 7, (4,), ()),
        (WITH_LEARNER, {1: 7, 4: 7}, None, (), (2, 3)),
        # A joint configuration needs a quorum of both halves.
        (JOINT, {3: 7, 4: 7, 5: 7}, None, (), (1, 2)),
        (JOINT, {2: 7, 3: 7, 4: 7, 5: 8}, 7, (5,), (1,)),
    ],
)
def test_hash_shared_by_quorum_of_voters_is_correct(
    configuration: Configuration,
    answers: dict[int, int],
    agreed: int | None,
    differing: tuple[int, ...],
    missing: tuple[int, ...],
) -> None:
    assert compare_hashes(configuration, 9, 100, answers) == StateCheckResult(
        9, 100, agreed, differing, missing
    )


@pytest.mark.parametrize(
    ("verdict", "line"),
    [
        (StateCheckResult(9, 0, 7, (), ()), "entry 9: equal (0000000000000007)"),
        (
            StateCheckResult(9, 0, 7, (), (2,)),
            "entry 9: equal (0000000000000007), no response from replica 2",
        ),
        (
            StateCheckResult(9, 0, None, (), (2, 3)),
            "entry 9: too few replicas responded, no response from replicas 2 and 3",
        ),
        (
            StateCheckResult(9, 0, None, (1, 2), (3,)),
            "entry 9: the states of replicas 1 and 2 differ and no quorum agrees, "
            "no response from replica 3",
        ),
    ],
)
def test_result_is_described_in_one_line(verdict: StateCheckResult, line: str) -> None:
    assert verdict.describe() == line


STATE_CHECK_CONFIG = replace(CONFIG, state_hash_interval_ms=500)


def compared(cluster: Trio) -> Machine:
    """Write some keys, wait until the replicas have compared their states, and return the
    leader.
    """
    leader = cluster.machines[0]
    for number in range(4):
        leader.propose(put(b"key%d" % number))
        cluster.settle()
    for _ in range(60):
        if leader.replica.state_check.last_result is None:
            cluster.tick()
    return leader


def test_follower_verifies_corruption_notice() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader = compared(cluster)
    follower = cluster.machines[1].replica
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert verdict.agreed is not None
    term, index = follower.consensus.term, verdict.index
    comparison, agreed = follower.state_check, verdict.agreed
    right, wrong = StateDamage(term, index, agreed), StateDamage(term, index, agreed + 1)
    assert not comparison.is_damaged(leader.replica.replica, right)
    assert comparison.is_damaged(leader.replica.replica, wrong)
    assert not comparison.is_damaged(3, wrong), "only the leader's notice counts"
    assert not comparison.is_damaged(
        leader.replica.replica, StateDamage(term - 1, index, agreed + 1)
    )
    assert not comparison.is_damaged(
        leader.replica.replica, StateDamage(term, index - 1, agreed + 1)
    )
    comparison.reset()
    assert not comparison.is_damaged(leader.replica.replica, wrong), "the state has been replaced"


def test_lost_hashes_are_resent_limited_times() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    sent: list[int] = []

    def lossy(messages: list[Sent]) -> list[Sent]:
        hashes = [
            m for m in messages if isinstance(m[2].message, StateHash) and m[2].group == GROUP
        ]
        sent.extend(machine.identity for machine, _, _ in hashes)
        return [message for message in messages if message not in hashes]

    cluster.message_filter = lossy
    leader = compared(cluster)
    cluster.tick(RESEND_TICKS * (RESENDS + 1))
    assert sent.count(22) == sent.count(33) == RESENDS
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert verdict.missing == (2, 3)
    assert not verdict.differs


def test_leader_with_disputed_state_sends_no_snapshot() -> None:
    """The leader and one follower have different states, and either could be corrupt. A snapshot
    would copy the leader's state to the third replica and make that state the majority.
    """
    config = replace(
        STATE_CHECK_CONFIG,
        checkpoint_entries=10,
        log_tail_entries=0,
        log_bytes_max=1,
        log_retention_bytes=0,
    )
    cluster = trio(config)
    leader, follower, away = cluster.machines
    cluster.cut_off.add(away.identity)
    start = table_prefix(follower.replica.space, Table.CURRENT)
    follower.engine.write({start + b"ghost\x00\x01": b"rot"})
    for number in range(40):
        leader.propose(put(b"key%d" % number))
        cluster.settle()
    while not leader.replica.state_check.lacks_majority:
        cluster.tick()
    chunks: list[SnapshotChunk] = []

    def watched(messages: list[Sent]) -> list[Sent]:
        for _, _, envelope in messages:
            if isinstance(envelope.message, SnapshotChunk) and envelope.group == GROUP:
                chunks.append(envelope.message)
        return messages

    cluster.message_filter = watched
    cluster.cut_off.clear()
    cluster.tick(60)
    assert not chunks
    assert away.replica.applied < leader.replica.applied
    # Once the states match, the lagging replica gets its snapshot.
    follower.engine.write({start + b"ghost\x00\x01": None})
    cluster.tick(300)
    assert chunks
    assert away.replica.applied == leader.replica.applied


def test_long_hashing_extends_the_interval() -> None:
    """With slow ticks, a few rows take more than a minute to hash."""
    config = replace(STATE_CHECK_CONFIG, tick_ms=20_000, state_hash_slice_rows=1, history_age_ms=0)
    cluster = trio(config)
    leader = compared(cluster)
    check = leader.replica.state_check
    first = check.last_result
    assert first is not None
    leader.propose(put(b"changed"))
    cluster.tick(30)
    assert check.last_result == first
    cluster.tick(150)
    assert check.last_result != first
