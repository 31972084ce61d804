"""Safe steps from the current configuration of a group to its target placement."""

import random
from collections.abc import Iterator

import pytest

from kvorum_proto.command_pb2 import Placement, Seat
from kvorum_server.consensus.quorum import majority
from kvorum_server.multigroup.reconcile import next_step
from kvorum_server.types import Configuration

THREE = Configuration.initial((11, 22, 33))


def placement(*voters: int, learners: tuple[int, ...] = (), version: int = 5) -> Placement:
    seats = [Seat(identity=identity, voter=True) for identity in voters]
    seats += [Seat(identity=identity) for identity in learners]
    return Placement(group=1, version=version, seats=seats)


def all_members(configuration: Configuration) -> set[int]:
    return {member.replica for member in configuration.members}


def steps(
    configuration: Configuration, wanted: Placement, *, caught_up: bool = True
) -> Iterator[Configuration]:
    """Yield each intermediate configuration, with all nodes connected."""
    for _ in range(20):
        learners = set(configuration.learners) if caught_up else set()
        step = next_step(configuration, wanted, learners, all_members(configuration))
        if step.configuration is None:
            return
        configuration = step.configuration
        yield configuration
    raise AssertionError(f"reconfiguration does not converge: {configuration}")


def identities(configuration: Configuration) -> list[int | None]:
    return [configuration.identity_of(voter) for voter in configuration.voters]


def test_matching_placement_needs_no_step() -> None:
    assert list(steps(THREE, placement(11, 22, 33, version=0))) == []


def test_new_node_becomes_learner_then_voter_via_joint_configuration() -> None:
    learner, joint, final = steps(THREE, placement(11, 22, 33, 44))
    assert (learner.voters, learner.learners) == ((1, 2, 3), (4,))
    assert (joint.voters, joint.outgoing, joint.learners) == ((1, 2, 3, 4), (1, 2, 3), ())
    assert (final.voters, final.outgoing, final.next_replica) == ((1, 2, 3, 4), (), 5)
    assert {one.version for one in (learner, joint, final)} == {5}


def test_a_learner_that_lags_is_not_promoted() -> None:
    (learner,) = steps(THREE, placement(11, 22, 33, 44), caught_up=False)
    step = next_step(learner, placement(11, 22, 33, 44), set(), {1, 2, 3, 4}, lambda _: "n4")
    assert step.configuration is None
    assert step.waiting == "n4 must catch up first"


def test_voter_is_removed_via_joint_configuration() -> None:
    joint, final = steps(THREE, placement(11, 22))
    assert (joint.voters, joint.outgoing) == ((1, 2), (1, 2, 3))
    assert all_members(joint) == {1, 2, 3}, "a leaving voter stays a member while it counts"
    assert all_members(final) == {1, 2}
    assert final.has_lost(3)


def test_step_without_connected_quorum_waits() -> None:
    step = next_step(THREE, placement(11, 33), set(), {1, 2}, lambda identity: f"n{identity // 11}")
    assert step.configuration is None
    assert step.waiting == "the change needs n3 for a quorum"
    assert next_step(THREE, placement(11, 22), set(), {1, 2}).configuration is not None


def test_write_quorum_is_preserved_across_membership_changes() -> None:
    five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    for wanted in (placement(11, 22, 33), placement(11, 22, 66, 77, 88, 99), placement(66)):
        for following in steps(five, wanted):
            assert following.write_quorum == 2


def test_group_without_election_quorum_can_replace_member() -> None:
    """Two of five nodes are lost permanently: writes still succeed, but an election needs four."""
    five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    wanted = placement(11, 22, 33, 55)
    wanted.seats.append(Seat(identity=66, voter=True, replaces=44))
    learner = next_step(five, wanted, set(), {1, 2, 3}).configuration
    assert learner is not None
    joint = next_step(learner, wanted, {6}, {1, 2, 3, 6}).configuration
    assert joint is not None
    assert identities(joint) == [11, 22, 33, 55, 66]


def test_change_that_would_prevent_elections_waits() -> None:
    """All five voters are up; two would be replaced by nodes that have disconnected."""
    five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    learners = next_step(five, placement(11, 22, 33, 44, 55, 66, 77), set(), {1, 2, 3, 4, 5})
    assert learners.configuration is not None
    step = next_step(
        learners.configuration, placement(11, 22, 33, 66, 77), {6, 7}, {1, 2, 3, 4, 5}, str
    )
    assert (step.configuration, step.waiting) == (
        None,
        "the change needs 66 and 77 for a quorum",
    )


def test_replaced_voter_stays_until_new_node_has_caught_up() -> None:
    wanted = placement(11, 22)
    wanted.seats.append(Seat(identity=44, voter=True, replaces=33))
    (learner,) = steps(THREE, wanted, caught_up=False)
    assert learner.voters == (1, 2, 3)
    joint, final = steps(learner, wanted)
    assert (joint.voters, joint.outgoing) == ((1, 2, 4), (1, 2, 3))
    assert identities(final) == [11, 22, 44]


def test_voter_stays_while_too_few_would_remain() -> None:
    """Two of three voters are to be removed, but the new nodes have not caught up. The group keeps
    three voters throughout, and removes the unreachable old voter first.
    """
    wanted = placement(33, 44, 55)
    learners = next_step(THREE, wanted, set(), {1, 2, 3}, voters_min=3).configuration
    assert learners is not None
    assert learners.learners == (4, 5)
    waiting = next_step(learners, wanted, set(), {2, 3, 4, 5}, str, voters_min=3)
    assert (waiting.configuration, waiting.waiting) == (None, "44 and 55 must catch up first")
    half = next_step(learners, wanted, {4}, {2, 3, 4, 5}, voters_min=3).configuration
    assert half is not None
    assert identities(half) == [22, 33, 44]
    whole = next_step(learners, wanted, {4, 5}, {2, 3, 4, 5}, voters_min=3).configuration
    assert whole is not None
    assert identities(whole) == [33, 44, 55]


def test_new_node_stays_learner_while_replaced_node_has_seat() -> None:
    """Node 44 replaces node 33, but the desired membership still lists 33. This happens in the
    metadata group, because a departing node leaves all other groups first.
    """
    wanted = placement(11, 22, 33)
    wanted.seats.append(Seat(identity=44, voter=True, replaces=33))
    *_, last = steps(THREE, wanted)
    assert (last.voters, last.learners) == ((1, 2, 3), (4,))


def test_older_placement_is_ignored() -> None:
    *_, last = steps(THREE, placement(11, 22, version=9))
    assert next_step(last, placement(11, 22, 33, version=8), set(), {1, 2}).configuration is None


def test_joint_configuration_is_left_regardless_of_placement() -> None:
    joint, _ = steps(THREE, placement(11, 22, version=9))
    step = next_step(joint, placement(11, 22, 33, version=2), set(), {1, 2})
    assert step.configuration is not None
    assert not step.configuration.is_joint


def test_placement_without_changes_updates_version() -> None:
    (updated,) = steps(THREE, placement(11, 22, 33, version=7))
    assert (updated.voters, updated.version) == (THREE.voters, 7)


@pytest.mark.parametrize("seed", range(60))
def test_random_placements_converge_with_intersecting_quorums(
    seed: int,
) -> None:
    """Every quorum of a configuration intersects every quorum of the next one."""
    generator = random.Random(seed)
    configuration = THREE
    ids = {member.replica for member in THREE.members}
    for version in range(1, 8):
        nodes = generator.sample(range(100, 108), generator.randrange(2, 7))
        voters = nodes[: generator.randrange(1, len(nodes))]
        learners = tuple(set(nodes) - set(voters))
        wanted = placement(*voters, learners=learners, version=version)
        for following in steps(configuration, wanted):
            assert_quorums_meet(configuration, following)
            new = {member.replica for member in following.members} - all_members(configuration)
            assert not new & ids, "a replica ID is never reused"
            ids |= new
            configuration = following
        assert sorted(identities(configuration), key=str) == sorted(voters, key=str)
        assert {configuration.identity_of(one) for one in configuration.learners} == set(learners)


def assert_quorums_meet(one: Configuration, other: Configuration) -> None:
    """Assert that every quorum of `one` shares a voter with every quorum of `other`."""
    # A joint configuration has two sets of voters and needs a majority of each. It is therefore
    # enough that the majorities of one set from each configuration overlap.
    halves = [set(half) for half in (one.voters, one.outgoing) if half]
    others = [set(half) for half in (other.voters, other.outgoing) if half]
    assert any(
        majority(len(half)) + majority(len(next_half)) > len(half | next_half)
        for half in halves
        for next_half in others
    ), (one, other)
