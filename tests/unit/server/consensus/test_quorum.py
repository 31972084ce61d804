"""Quorums, checked against their definition by enumeration."""

from itertools import combinations

import pytest

from kvorum_server.consensus.quorum import (
    ElectionOutcome,
    Tally,
    can_elect,
    can_serve,
    election_quorum,
    has_majority,
    has_quorum,
    keeps_serving,
    quorum_index,
    spare_voters,
    write_quorum,
)
from kvorum_server.types import Configuration


def voters(*replicas: int, outgoing: tuple[int, ...] = (), write_quorum: int = 0) -> Configuration:
    return Configuration(replicas, outgoing, (), (), 100, write_quorum=write_quorum)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6, 7])
def test_any_two_quorums_share_a_replica(size: int) -> None:
    configuration = voters(*range(1, size + 1))
    all_members = range(1, size + 1)
    quorums = [
        set(chosen)
        for count in range(size + 1)
        for chosen in combinations(all_members, count)
        if has_quorum(configuration, chosen)
    ]
    assert quorums
    assert all(one & other for one in quorums for other in quorums)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6, 7])
def test_election_and_write_quorums_always_intersect(size: int) -> None:
    all_members = range(1, size + 1)
    subsets = [
        set(chosen) for count in range(size + 1) for chosen in combinations(all_members, count)
    ]
    for chosen in range(size + 2):
        configuration = voters(*all_members, write_quorum=chosen)
        writes = [one for one in subsets if has_quorum(configuration, one)]
        elections = [one for one in subsets if can_elect(configuration, one)]
        assert set(all_members) in writes
        assert set(all_members) in elections
        assert all(one & other for one in writes for other in elections)
        assert min(map(len, writes)) == write_quorum(configuration, size)
        assert min(map(len, elections)) == election_quorum(configuration, size)


@pytest.mark.parametrize("chosen", [0, 2, 4])
def test_quorums_intersect_during_membership_change(chosen: int) -> None:
    """Check each step from five voters to three through a joint configuration, and back."""
    old = voters(1, 2, 3, 4, 5, write_quorum=chosen)
    joint = voters(5, 6, 7, outgoing=(1, 2, 3, 4, 5), write_quorum=chosen)
    new = voters(5, 6, 7, write_quorum=chosen)
    subsets = [set(some) for count in range(8) for some in combinations(range(1, 8), count)]
    for before, after in ((old, joint), (joint, old), (joint, new), (new, joint)):
        writes = [one for one in subsets if has_quorum(before, one)]
        elections = [one for one in subsets if can_elect(after, one)]
        assert all(one & other for one in writes for other in elections)


def test_joint_write_quorum_counts_each_half_separately() -> None:
    joint = voters(3, 4, 5, 6, 7, outgoing=(1, 2, 3), write_quorum=2)
    assert has_quorum(joint, {2, 3, 4})
    assert not has_quorum(joint, {3, 4, 5, 6, 7})
    assert can_elect(joint, {1, 3, 4, 5, 6})
    assert not can_elect(joint, {1, 2, 3, 4, 5})


def test_two_majorities_overlap_whatever_the_write_quorum_is() -> None:
    assert not has_majority(voters(1, 2, 3, 4, 5, write_quorum=2), {1, 2})
    assert has_majority(voters(1, 2, 3, 4, 5, write_quorum=4), {1, 2, 3})


def test_write_quorum_and_election_quorum_can_differ() -> None:
    two, four = (voters(1, 2, 3, 4, 5, write_quorum=chosen) for chosen in (2, 4))
    for configuration in (two, four):
        assert [can_serve(configuration, range(size)) for size in (4, 5)] == [False, True]
    assert has_quorum(two, {1, 2})
    assert can_elect(four, {1, 2})


def test_membership_change_must_not_reduce_availability() -> None:
    five = voters(1, 2, 3, 4, 5, write_quorum=2)
    assert keeps_serving(five, voters(1, 2, 3, 4, 6, write_quorum=2), {1, 2, 3, 4, 5})
    assert not keeps_serving(five, voters(1, 2, 3, 6, 7, write_quorum=2), {1, 2, 3, 4, 5}), (
        "the group could write but could not elect a leader"
    )
    assert keeps_serving(five, voters(1, 2, 3, 6, 5, write_quorum=2), {1, 2, 3, 6}), (
        "no election was possible before the change either"
    )
    assert not keeps_serving(five, voters(1, 4, 5, write_quorum=2), {1, 2, 3})


def test_a_joint_quorum_needs_both_halves() -> None:
    joint = voters(3, 4, 5, outgoing=(1, 2, 3))
    assert not has_quorum(joint, {3, 4, 5})
    assert not has_quorum(joint, {1, 2, 3})
    assert has_quorum(joint, {1, 3, 4})
    assert has_quorum(joint, {1, 2, 4, 5})


def test_empty_configuration_has_no_quorum() -> None:
    assert not has_quorum(voters(), set())
    assert quorum_index(voters(), {1: 9}) == 0


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_quorum_index_is_the_highest_that_a_quorum_holds(size: int) -> None:
    configuration = voters(*range(1, size + 1))
    matched = {replica: replica * replica % 7 for replica in range(1, size + 1)}
    held = [
        index
        for index in range(10)
        if has_quorum(configuration, {r for r, match in matched.items() if match >= index})
    ]
    assert quorum_index(configuration, matched) == max(held)


def test_joint_quorum_index_is_minimum_of_both_halves() -> None:
    joint = voters(3, 4, 5, outgoing=(1, 2, 3))
    assert quorum_index(joint, {1: 9, 2: 9, 3: 9, 4: 2, 5: 4}) == 4


def test_learners_do_not_count() -> None:
    configuration = Configuration((1, 2, 3), (), (4, 5), (), 6)
    assert not has_quorum(configuration, {1, 4, 5})
    assert quorum_index(configuration, {1: 5, 4: 5, 5: 5}) == 0


def test_election_is_open_until_won_or_lost() -> None:
    configuration = voters(1, 2, 3, 4)
    tally = Tally()
    tally.record(1, True)
    tally.record(2, True)
    assert tally.outcome(configuration) is ElectionOutcome.OPEN
    tally.record(3, False)
    assert tally.outcome(configuration) is ElectionOutcome.OPEN
    tally.record(4, False)
    assert tally.outcome(configuration) is ElectionOutcome.LOST


def test_only_first_vote_of_replica_counts() -> None:
    configuration = voters(1, 2, 3)
    tally = Tally()
    tally.record(1, True)
    tally.record(2, False)
    tally.record(2, True)
    assert tally.outcome(configuration) is ElectionOutcome.OPEN
    tally.record(3, True)
    assert tally.outcome(configuration) is ElectionOutcome.WON


@pytest.mark.parametrize("writers", [0, 2, 4])
@pytest.mark.parametrize("outgoing", [(), (1, 2, 3), (4, 5, 6)])
def test_spare_voters_is_the_most_failures_that_never_stop_the_group(writers, outgoing) -> None:
    configuration = voters(1, 2, 3, 4, 5, outgoing=outgoing, write_quorum=writers)
    for alive in (one for size in range(8) for one in combinations(range(1, 8), size)):
        for failures in range(len(alive) + 1):
            rests = combinations(alive, len(alive) - failures)
            survives = all(can_serve(configuration, rest) for rest in rests)
            assert survives == (failures <= spare_voters(configuration, alive))
