"""Computes the next step from a group's actual members towards its desired members.

A group's placement has a *seat* for each node that should hold a replica. The leader compares the
placement with the group's configuration and takes one step at a time, which is one log entry. A
blocked change has a one-line reason, shown by ``kvorum status``.

A voter cannot be demoted to a learner in one step. It is removed and added again with a new id.

No progress is kept in memory, so any leader can continue. A step is taken only if a quorum of the
resulting voters is responsive, and a leaving node leaves the catalog group last.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from kvorum_proto.command_pb2 import Placement, Seat
from kvorum_server.consensus.quorum import keeps_serving
from kvorum_server.types import Configuration, Member, NodeId, ReplicaId


@dataclass(frozen=True, slots=True)
class Step:
    """The next ``configuration`` to append, or the reason why the change is ``waiting``. Neither is
    set if there is nothing to do.
    """

    configuration: Configuration | None = None
    waiting: str = ""


def next_step(
    configuration: Configuration,
    placement: Placement,
    caught_up: Collection[ReplicaId],
    able: Collection[ReplicaId],
    name_of: Callable[[NodeId], str] = "{:016x}".format,
    voters_min: int = 0,
    gone: Collection[ReplicaId] = (),
    predecessors: Callable[[NodeId], Collection[NodeId]] = lambda _: (),
) -> Step:
    """Return the next step from the committed `configuration` towards `placement`.

    A change has up to three steps:

    1. A new node gets a new replica id and starts as a learner, so no quorum changes.
    2. When the learners to be promoted have caught up, any number of voters change together by
       joint consensus (Raft paper, section 6).
    3. When the joint configuration is committed, the old voters are dropped.

    Args:
        placement: The desired members. It is ignored if it is older than `configuration`.
        caught_up: The learners with a nearly complete log.
        able: The replicas that responded recently and have their state, including the leader. A
            change of voters waits until these replicas form a quorum of the new configuration.
        voters_min: No voter is removed if fewer than this number would remain.
        gone: Replica ids that their nodes have rejected as outdated. A learner with such an id is
            added again under a new id.
        predecessors: Returns the nodes that a node replaces besides the one that its seat names.

    >>> three = Configuration.initial((11, 22, 33))
    >>> seats = [Seat(identity=identity, voter=True) for identity in (11, 22, 44)]
    >>> placement = Placement(version=9, seats=seats)
    >>> first = next_step(three, placement, set(), {1, 2, 3}).configuration
    >>> first.voters, first.learners, first.identity_of(4)
    ((1, 2, 3), (4,), 44)
    >>> second = next_step(first, placement, {4}, {1, 2, 3, 4}).configuration
    >>> second.voters, second.outgoing, second.learners
    ((1, 2, 4), (1, 2, 3), ())
    >>> third = next_step(second, placement, set(), {1, 2, 4}).configuration
    >>> third.voters, third.outgoing, [member.replica for member in third.members]
    ((1, 2, 4), (), [1, 2, 4])
    """
    if configuration.is_joint:
        final = _with(configuration, configuration.voters, (), configuration.learners)
        return _unless_stuck(configuration, final, able, name_of)
    # A configuration records the version of the placement that it was made for. A lower version
    # means that this leader's copy of the catalog is outdated, so take no step. Safety does not
    # depend on the catalog, because the group's own quorums commit each step.
    if placement.version < configuration.version:
        return Step()
    seats = {seat.identity: seat for seat in placement.seats}
    changed = _with_learners(configuration, seats, gone)
    if changed is None:
        step = _with_voters(
            configuration, seats, caught_up, able, name_of, voters_min, predecessors
        )
        if step.waiting:
            return step
        changed = step.configuration
    if changed is None and configuration.version < placement.version:
        # The members already match, but the catalog waits for a report with the new version.
        changed = configuration
    if changed is None:
        return Step()
    return Step(replace(changed, version=placement.version))


def _with_learners(
    configuration: Configuration, seats: dict[NodeId, Seat], gone: Collection[ReplicaId]
) -> Configuration | None:
    """Return `configuration` with the learners that `seats` requires, or None if it has them."""
    # A node rejects any replica id below the highest one that it has had in the group. It may have
    # received a higher id from a configuration that was never committed.
    lost = set(gone).intersection(configuration.learners)
    held = {member.identity for member in configuration.members if member.replica not in lost}
    missing = [identity for identity in seats if identity not in held]
    learners = [
        replica
        for replica in configuration.learners
        if configuration.identity_of(replica) in seats and replica not in lost
    ]
    if not missing and len(learners) == len(configuration.learners):
        return None
    first = configuration.next_replica
    new = [Member(first + number, identity) for number, identity in enumerate(missing)]
    return _with(
        replace(
            configuration,
            members=(*configuration.members, *new),
            next_replica=first + len(new),
        ),
        configuration.voters,
        (),
        (*learners, *(member.replica for member in new)),
    )


def _with_voters(
    configuration: Configuration,
    seats: dict[NodeId, Seat],
    caught_up: Collection[ReplicaId],
    able: Collection[ReplicaId],
    name_of: Callable[[NodeId], str],
    voters_min: int,
    predecessors: Callable[[NodeId], Collection[NodeId]],
) -> Step:
    """Return the step that promotes ready learners and drops unwanted voters, if possible."""

    def seat_of(replica: ReplicaId) -> Seat | None:
        return seats.get(configuration.identity_of(replica) or 0)

    def has_voting_seat(replica: ReplicaId) -> bool:
        seat = seat_of(replica)
        return seat is not None and seat.voter

    behind: list[str] = []
    kept: set[NodeId] = set()
    ready: list[ReplicaId] = []
    for replica in configuration.learners:
        seat = seat_of(replica)
        # A replacement stays a learner for as long as the node that it replaces has a seat.
        if seat is None or not seat.voter or seat.replaces in seats:
            continue
        if replica in caught_up:
            ready.append(replica)
        else:
            behind.append(name_of(seat.identity))
            kept.add(seat.replaces)  # the voter that this learner replaces stays for now
            kept.update(predecessors(seat.identity))
    voters = [
        replica
        for replica in configuration.voters
        if has_voting_seat(replica) or configuration.identity_of(replica) in kept
    ]
    # When partitions move automatically, `seats` can change again before the previous change is
    # complete. A leaving voter may then have no named replacement, and would be removed before any
    # learner is ready. Keep enough leaving voters, preferably those that can serve.
    leaving_voters = [replica for replica in configuration.voters if replica not in voters]
    leaving_voters.sort(key=lambda replica: replica not in able)
    shortfall = min(voters_min, len(configuration.voters)) - len(voters) - len(ready)
    voters = sorted((*voters, *ready, *leaving_voters[: max(0, shortfall)]))
    if voters == sorted(configuration.voters):
        return Step(waiting=f"{' and '.join(behind)} must catch up first" if behind else "")
    if not voters:
        return Step(waiting="the change would leave no voter")
    learners = tuple(replica for replica in configuration.learners if replica not in ready)
    joint = replace(
        configuration, voters=tuple(voters), outgoing=configuration.voters, learners=learners
    )
    return _unless_stuck(configuration, joint, able, name_of)


def _unless_stuck(
    configuration: Configuration,
    changed: Configuration,
    able: Collection[ReplicaId],
    name_of: Callable[[NodeId], str],
) -> Step:
    """Return the step to `changed` if the `able` replicas form a quorum in it, or else wait."""
    # A rebuilding voter can still help to commit entries. It is excluded from `able` anyway,
    # because it may need a snapshot from a voter that this change would remove.
    if keeps_serving(configuration, changed, able):
        return Step(changed)
    missing = [
        name_of(configuration.identity_of(replica) or 0)
        for replica in sorted(changed.all_voters() - set(able))
    ]
    return Step(waiting=f"the change needs {' and '.join(missing)} for a quorum")


def _with(
    configuration: Configuration,
    voters: tuple[ReplicaId, ...],
    outgoing: tuple[ReplicaId, ...],
    learners: tuple[ReplicaId, ...],
) -> Configuration:
    remaining = {*voters, *outgoing, *learners}
    members = tuple(member for member in configuration.members if member.replica in remaining)
    return replace(
        configuration, voters=voters, outgoing=outgoing, learners=learners, members=members
    )
