"""The catalog's members and placements, and the rules for changing them.

The parameter `version` is always the index of the entry that makes the change.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from kvorum_proto.agreement import VOTERS_MAX
from kvorum_proto.command_pb2 import (
    AddMember,
    DrainMember,
    ExpectedMember,
    GroupReport,
    JoinMember,
    MemberInfo,
    PlaceGroup,
    Placement,
    RecoverCluster,
    ReplaceMember,
    Seat,
)
from kvorum_proto.levels import OLDEST_LEVEL, ZONES_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.placement.bootstrap import (
    CATALOG_VOTERS_MAX,
    catalog_voters,
    placed_configurations,
)
from kvorum_server.placement.zones import catalog_size, spread_order
from kvorum_server.state_machine import CatalogRejection
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

MEMBERS_MAX = 64


@dataclass(slots=True)
class Roster:
    """The cluster's member list and placements. Each node in a placement has a *seat*. A
    method that cannot make its change raises CatalogRejection.

    A node passes through these states:

    - **expected**: An operator has allowed a node of this name to join (``add``, ``replace``).
    - **member**: The node has connected with its identity (``join``) and can be assigned replicas.
    - **leaving**: An operator has removed or replaced the node. Its data replicas are removed first
      (see ``multigroup/reconcile.py``). Its replica of the catalog is removed last, because the
      node needs the catalog for as long as it has data.
    - **removed**: No group includes the node. Its identity can never rejoin.
    """

    members: dict[NodeId, MemberInfo] = field(default_factory=dict)
    expected: dict[str, ExpectedMember] = field(default_factory=dict)
    removed: dict[NodeId, MemberInfo] = field(default_factory=dict)
    placements: dict[GroupId, Placement] = field(default_factory=dict)
    reports: dict[GroupId, GroupReport] = field(default_factory=dict)
    """The actual members of each group, as last reported by its leader."""
    level: int = OLDEST_LEVEL
    """The catalog's feature level."""

    @classmethod
    def from_bootstrap(cls, bootstrap: Bootstrap) -> Roster:
        roster = cls(level=bootstrap.level)
        for number, initial in enumerate(bootstrap.members, 1):
            roster.members[initial.identity] = MemberInfo(
                identity=initial.identity,
                name=initial.name,
                address=initial.address,
                zone=initial.zone,
                weight=initial.weight,
                ring_number=number,
            )
        for group, configuration in placed_configurations(bootstrap).items():
            seats = [
                Seat(identity=member.identity, voter=member.replica in configuration.voters)
                for member in configuration.members
            ]
            roster.placements[group] = Placement(group=group, seats=seats)
            if bootstrap.restored_on and group != CATALOG_GROUP:
                # Without a report, the group would appear to have all its replicas.
                voters = [bootstrap.restored_on]
                roster.reports[group] = GroupReport(group=group, voters=voters, next_replica=2)
        return roster

    # --- Queries ---

    @property
    def is_spread(self) -> bool:
        """Whether the cluster has several partitions, so that a node may hold only some of them."""
        return len(self.placements) > 2  # one placement is that of the catalog

    @property
    def partitions(self) -> list[Placement]:
        return [
            placement
            for group, placement in sorted(self.placements.items())
            if group != CATALOG_GROUP
        ]

    def replicas(self, initial: int) -> int:
        """Return the target number of voters per partition. `initial` is the bootstrap's number."""
        if self.is_spread:
            return self._requested_replicas() or initial
        # A single partition gains and loses voters as members join and leave.
        return sum(seat.voter for placement in self.partitions for seat in placement.seats)

    def _requested_replicas(self) -> int:
        """Return the number that ``set_replicas`` has stored, or 0."""
        return max((placement.replicas for placement in self.placements.values()), default=0)

    def eligible(self) -> list[MemberInfo]:
        """Return the members that may become voters of a partition, in a deterministic order."""
        found = (member for member in self._staying() if not member.learner and not member.draining)
        return sorted(found, key=lambda member: (member.ring_number, member.identity))

    def named(self, name: str) -> MemberInfo | None:
        """Return the member called `name`, preferring one that is not leaving, or None."""
        found = [member for member in self.members.values() if member.name == name]
        return min(found, key=lambda member: member.leaving_since, default=None)

    def moved_names(self) -> dict[str, str]:
        """Return the address of each expected node whose name a member at another address has, or
        once had.
        """
        return {
            name: newcomer.address
            for name, newcomer in self.expected.items()
            for member in (*self.members.values(), *self.removed.values())
            if member.name == name and member.address != newcomer.address
        }

    def predecessors(self, identity: NodeId) -> list[NodeId]:
        """Return the leaving members that `identity` replaces, directly or through a replacement
        that was itself replaced.
        """
        member = self.members.get(identity)
        if member is None or not member.ring_number:
            return []
        return [
            other.identity
            for other in self.members.values()
            if other.leaving_since and other.ring_number == member.ring_number
        ]

    def preferred_leader(self, group: GroupId) -> NodeId:
        return next(seat.identity for seat in self.placements[group].seats if seat.voter)

    def _known(self, name: str) -> MemberInfo:
        member = self.named(name)
        if member is None:
            names = ", ".join(sorted({member.name for member in self.members.values()}))
            raise CatalogRejection(f"no member is named {name!r}; the members are {names}")
        return member

    def _free_number(self) -> int:
        taken = {member.ring_number for member in self.members.values()}
        return next(number for number in range(1, len(taken) + 2) if number not in taken)

    def _staying(self) -> Iterator[MemberInfo]:
        return (member for member in self.members.values() if not member.leaving_since)

    def _voters(self, placement: Placement) -> list[MemberInfo]:
        return [self.members[seat.identity] for seat in placement.seats if seat.voter]

    # --- Commands ---

    def add(self, command: AddMember) -> None:
        """Allow the node named in `command` to join the cluster."""
        member = self.named(command.name)
        if member is not None and not member.leaving_since:
            raise CatalogRejection(
                f"cannot add the node: {command.name} is a member already, at {member.address}"
            )
        self._check_address(command.address, command.name)
        others = [expected for name, expected in self.expected.items() if name != command.name]
        if len(self.members) + len(others) >= MEMBERS_MAX:
            raise CatalogRejection(f"a cluster has at most {MEMBERS_MAX} members; remove one first")
        if not command.learner and not self.is_spread:
            self._check_voters(others)
        self.expected[command.name] = ExpectedMember(
            name=command.name, address=command.address, learner=command.learner
        )

    def _check_voters(
        self, expected: Iterable[ExpectedMember], remedy: str = "add the node as a learner"
    ) -> None:
        voters = self._count_voters(expected)
        if voters >= VOTERS_MAX:
            raise CatalogRejection(
                f"a group can have at most {VOTERS_MAX} voters and already has {voters}; {remedy}"
            )

    def _count_voters(self, expected: Iterable[ExpectedMember]) -> int:
        voters = sum(not member.learner for member in self._staying())
        return voters + sum(not (newcomer.learner or newcomer.replaces) for newcomer in expected)

    def _check_address(self, address: str, name: str) -> None:
        for member in self._staying():
            if member.address == address and member.name != name:
                raise CatalogRejection(
                    f"{address} is already the address of {member.name}; choose another address"
                )
        for expected in self.expected.values():
            if expected.address == address and expected.name != name:
                raise CatalogRejection(
                    f"{address} is reserved for node {expected.name}, which was added to the "
                    "cluster but has not joined yet; choose another address"
                )

    def replace(self, command: ReplaceMember) -> None:
        """Allow a new node to join and take over the replicas of an existing member."""
        old = self._known(command.name)
        if old.leaving_since:
            raise CatalogRejection(
                f"{command.name} is already being removed and cannot be replaced; add "
                f"{command.new_name} as a new member instead"
            )
        other = self.named(command.new_name)
        if other is not None and other.identity != old.identity and not other.leaving_since:
            raise CatalogRejection(f"{command.new_name} is a member already; choose another name")
        if command.address != old.address:
            self._check_address(command.address, command.new_name)
        self.expected[command.new_name] = ExpectedMember(
            name=command.new_name,
            address=command.address,
            learner=old.learner,
            replaces=old.identity,
        )

    def join(self, command: JoinMember, version: int) -> None:
        """Add an expected node to the members. A repeated command changes nothing."""
        if command.identity in self.members:
            return
        if command.identity in self.removed:
            raise CatalogRejection(
                f"{command.name} was removed and cannot rejoin with its old data; give it an "
                "empty data directory and run 'kvorum member add'"
            )
        expected = self.expected.get(command.name)
        if expected is None:
            raise CatalogRejection(
                f"no node named {command.name} is expected to join; run 'kvorum member add' first"
            )
        old = self.members.get(expected.replaces)
        # The member to replace is already being removed, so the node joins as an additional one.
        if old is not None and old.leaving_since:
            old = None
        del self.expected[command.name]
        self.members[command.identity] = MemberInfo(
            identity=command.identity,
            name=command.name,
            address=expected.address,
            supported_level=command.supported_level,
            learner=expected.learner,
            zone=command.zone,
            weight=command.weight,
            ring_number=self._free_number() if old is None else old.ring_number,
        )
        for placement in self.placements.values():
            # With several partitions, an additional member starts with only a replica of the
            # catalog. The catalog leader moves partitions to that member later (see `planner.py`).
            if placement.group == CATALOG_GROUP or old is not None or not self.is_spread:
                self._seat(placement, command.identity, expected, old, version)
        if old is not None:
            self._take_seats(old, version)

    def _seat(
        self,
        placement: Placement,
        identity: NodeId,
        expected: ExpectedMember,
        old: MemberInfo | None,
        version: int,
    ) -> None:
        """Add the joining node `identity` to `placement`, in the role that `expected` specifies. Do
        nothing if the node replaces a member `old` that is not in `placement`.
        """
        seats = {seat.identity: seat for seat in placement.seats}
        voter = not expected.learner
        replaces = 0
        if old is not None:
            if old.identity not in seats:
                return
            # A replacement takes over the old member's role, regardless of `expected`.
            voter = seats[old.identity].voter
            replaces = old.identity
        elif placement.group == CATALOG_GROUP:
            voters = sum(1 for seat in placement.seats if seat.voter)
            # From `ZONES_LEVEL` on, `spread_voters` decides whether the node votes.
            voter = voter and voters < CATALOG_VOTERS_MAX and self.level < ZONES_LEVEL
        placement.seats.append(Seat(identity=identity, voter=voter, replaces=replaces))
        placement.version = version

    def promote(self, name: str, version: int) -> None:
        expected = self.expected.get(name)
        if expected is not None and self.named(name) is None:
            raise CatalogRejection(
                f"cannot promote {name} to a voter: it has not joined yet; start it first"
            )
        member = self._known(name)
        if member.leaving_since:
            raise CatalogRejection(f"cannot promote {name} to a voter: it is leaving the cluster")
        if not member.learner:
            return
        if not self.is_spread:
            self._check_voters(self.expected.values(), "remove a voter or a pending join first")
        member.learner = False
        for newcomer in self.expected.values():
            if newcomer.replaces == member.identity:
                newcomer.learner = False
        self.fill_catalog(version)
        for placement in self.placements.values():
            if placement.group == CATALOG_GROUP or self.is_spread:
                continue
            for seat in placement.seats:
                if seat.identity == member.identity and not seat.voter:
                    seat.voter = True
                    placement.version = version

    def remove(self, name: str, version: int) -> None:
        """Start removing the member `name` from the cluster. If a node of that name was added but
        has not joined yet, withdraw its permission to join instead.
        """
        # A member and its pending replacement can have the same name. The member then stays.
        if name in self.expected:
            del self.expected[name]
            return
        member = self._known(name)
        if not member.leaving_since:
            self._start_removal(member, version)

    def _start_removal(self, member: MemberInfo, version: int) -> None:
        for placement in self.placements.values():
            voters = [seat.identity for seat in placement.seats if seat.voter]
            moves_away = self.is_spread and placement.group != CATALOG_GROUP
            if voters == [member.identity] and not moves_away:
                raise CatalogRejection(
                    f"{member.name} is the only voter of group {placement.group}; add another "
                    "member first"
                )
        if self.is_spread and not member.learner:
            self._check_capacity_without(member)
        if successor := self.successor(member.identity):
            (placement,) = self.partitions
            self._seat(placement, successor.identity, ExpectedMember(), member, version)
        # With several partitions, the member keeps its replicas until the catalog leader has moved
        # them to other nodes (see `planner.py`).
        self._take_seats(member, version, immediately=not self.is_spread)

    def successor(self, identity: NodeId) -> MemberInfo | None:
        """Return the member that takes over the only partition's replica if `identity` is removed.

        The successor has no replica yet, and is preferably in a zone with few of them.
        """
        member = self.members[identity]
        if self.is_spread or member.learner:
            return None
        seated = {seat.identity for placement in self.partitions for seat in placement.seats}
        unused = [candidate for candidate in self.eligible() if candidate.identity not in seated]
        if identity not in seated or not unused:
            return None
        if self.level < ZONES_LEVEL:
            return min(unused, key=lambda candidate: candidate.zone != member.zone)
        (placement,) = self.partitions
        taken = Counter(one.zone for one in self._voters(placement) if one.identity != identity)
        return min(unused, key=lambda other: (taken[other.zone], other.zone != member.zone))

    def drain(self, command: DrainMember) -> None:
        """Mark a member as draining, so that its partitions move away, or undo that."""
        member = self._known(command.name)
        if member.leaving_since:
            raise CatalogRejection(f"{command.name} is already being removed from the cluster")
        if command.undo or member.draining:
            member.draining = not command.undo
            return
        if not self.is_spread:
            raise CatalogRejection(
                f"cannot drain {command.name}: the cluster has only one partition, and draining "
                "requires several; remove the member, or transfer its leadership"
            )
        self._check_capacity_without(member)
        member.draining = True

    def set_replicas(self, replicas: int, version: int) -> None:
        """Set the target number of voters of every partition."""
        if not 1 <= replicas <= VOTERS_MAX:
            raise CatalogRejection(f"replicas is {replicas}; it must be from 1 to {VOTERS_MAX}")
        eligible = len(self.eligible())
        if replicas > eligible:
            raise CatalogRejection(
                f"{replicas} replicas need {replicas} members that are not learners, draining or "
                f"leaving, but the cluster has {eligible}; add members first"
            )
        for placement in self.partitions:
            if self.is_spread:
                placement.replicas = replicas  # the planner chooses the nodes
            else:
                self._resize(placement, replicas, version)

    def _resize(self, placement: Placement, replicas: int, version: int) -> None:
        """Choose the voters of the only partition: existing replicas first, then by zone."""
        seated = {seat.identity for seat in placement.seats if seat.voter}
        if len(seated) == replicas:
            return
        voting = self.reports.get(placement.group, GroupReport()).voters
        chosen: list[NodeId] = []

        def penalty(member: MemberInfo) -> tuple[bool, bool, int]:
            in_zone = sum(self.members[other].zone == member.zone for other in chosen)
            return member.identity not in seated, member.identity not in voting, in_zone

        for _ in range(replicas):
            candidates = (member for member in self.eligible() if member.identity not in chosen)
            chosen.append(min(candidates, key=penalty).identity)
        for identity in seated.difference(chosen):
            _unseat(placement, identity, version)
        placement.seats.extend(
            Seat(identity=identity, voter=True) for identity in chosen if identity not in seated
        )
        placement.version = version

    def _check_capacity_without(self, member: MemberInfo) -> None:
        """Raise CatalogRejection if too few nodes could hold the replicas without `member`."""
        others = sum(other.identity != member.identity for other in self.eligible())
        needed = self._requested_replicas() or max(
            sum(seat.voter for seat in placement.seats) for placement in self.partitions
        )
        if others < needed:
            raise CatalogRejection(
                f"each partition needs {needed} replicas, but only {others} nodes could hold them "
                f"without {member.name}; add another member first, or replace {member.name}"
            )

    def _take_seats(self, member: MemberInfo, version: int, *, immediately: bool = True) -> None:
        """Mark `member` as leaving; ``_finish_removal`` does the rest. Unless `immediately`, the
        member keeps its partitions until they have moved.
        """
        member.leaving_since = version
        # Sorted, because a restarted replica has loaded these records in another order.
        for _, expected in sorted(self.expected.items()):
            if expected.replaces == member.identity:
                self._make_additional(expected)
        for placement in self.placements.values():
            if immediately and placement.group != CATALOG_GROUP:
                _unseat(placement, member.identity, version)
        self._finish_removal(member, version)

    def _make_additional(self, expected: ExpectedMember) -> None:
        """Turn a pending replacement into an additional member, which the limit has not counted."""
        if not self.is_spread and self._count_voters(self.expected.values()) >= VOTERS_MAX:
            expected.learner = True
        expected.replaces = 0

    def place(self, command: PlaceGroup, version: int) -> None:
        """Replace a partition's seats, unless they have changed since `command` was made."""
        placement = self.placements.get(command.group)
        if placement is None or command.group == CATALOG_GROUP:
            raise CatalogRejection(f"there is no partition {command.group}")
        if placement.version != command.version:
            raise CatalogRejection(
                f"cannot move the replicas of group {command.group}: its replica placement has "
                "changed since this move was planned; plan the move again"
            )
        seated = {seat.identity for seat in command.seats}
        if len(seated) < len(command.seats) or not seated <= set(self.members):
            raise CatalogRejection(
                "each replica of a partition must be placed on a different member of the cluster"
            )
        if not any(seat.voter for seat in command.seats):
            raise CatalogRejection(
                "at least one replica of a partition must be a voter; the requested placement has "
                "none"
            )
        del placement.seats[:]
        placement.seats.extend(command.seats)
        placement.version = version

    def report(self, report: GroupReport, version: int) -> None:
        """Store a group's configuration, and continue the removals that were waiting for it."""
        known = self.reports.get(report.group)
        if report.group not in self.placements:
            raise CatalogRejection(
                "cannot update the list of voters and learners in the cluster metadata: there is "
                f"no group {report.group}"
            )
        if known is not None and report.index <= known.index:
            return
        self.reports[report.group] = report
        for member in list(self.members.values()):
            if member.leaving_since:
                self._finish_removal(member, version)

    def recover(self, command: RecoverCluster, version: int) -> None:
        """Make ``command.survivor`` the only member and the only replica of ``command.groups``."""
        survivor = MemberInfo()
        survivor.CopyFrom(command.survivor)
        self.removed.update(self.members)
        self.removed.pop(survivor.identity, None)
        self.members = {survivor.identity: survivor}
        self.expected = {}
        seat = Seat(identity=survivor.identity, voter=True)
        replicas = self._requested_replicas()
        self.placements = {
            group: Placement(group=group, version=version, seats=[seat]) for group in command.groups
        }
        for placement in self.partitions:
            placement.replicas = replicas
        self.reports = {}

    def _finish_removal(self, member: MemberInfo, version: int) -> None:
        """Perform at most one step of a removal: unassign the catalog replica once all partitions
        have removed `member`, or delete the member once the catalog has too.
        """
        groups = [group for group in self.placements if group != CATALOG_GROUP]
        if not all(self._is_free_of(group, member) for group in groups):
            return
        catalog = self.placements[CATALOG_GROUP]
        if any(seat.identity == member.identity for seat in catalog.seats):
            _unseat(catalog, member.identity, version)
            self.fill_catalog(version)
            member.leaving_since = version  # `_is_free_of` must wait for a report of this step
        elif self._is_free_of(CATALOG_GROUP, member):
            del self.members[member.identity]
            self.removed[member.identity] = member

    def _is_free_of(self, group: GroupId, member: MemberInfo) -> bool:
        """Return whether an up-to-date report of `group` omits the leaving `member`."""
        # A report's version never exceeds that of its placement. If the placement has not changed
        # since `member` started to leave, a report of the placement's version is recent enough.
        report = self.reports.get(group)
        return (
            report is not None
            and report.version >= min(member.leaving_since, self.placements[group].version)
            and member.identity not in report.voters
            and member.identity not in report.learners
        )

    def fill_catalog(self, version: int, voters: int = CATALOG_VOTERS_MAX) -> None:
        """Promote the catalog's oldest learners until it has `voters` voters. Skip members that are
        leaving or that an operator added as learners.
        """
        if self.level >= ZONES_LEVEL:
            return  # `spread_voters` follows every command
        catalog = self.placements[CATALOG_GROUP]
        vacancies = voters - sum(1 for seat in catalog.seats if seat.voter)
        for seat in catalog.seats:
            member = self.members[seat.identity]
            if vacancies > 0 and not seat.voter and not member.learner and not member.leaving_since:
                seat.voter = True
                catalog.version = version
                vacancies -= 1

    def spread_voters(self, version: int, replicas: int) -> None:
        """Promote learners of the catalog, and move a replica of the only partition, as far as the
        zones call for it. `replicas` is the number of voters per partition.
        """
        self._promote_in_catalog(version, replicas)
        if not self.is_spread:
            for placement in self.partitions:
                self._move_to_emptier_zone(placement, version)

    def _promote_in_catalog(self, version: int, replicas: int) -> None:
        # No voter is demoted, because that would delete the node's replica of the catalog.
        catalog = self.placements[CATALOG_GROUP]
        voters = self._voters(catalog)
        taken = [member.zone for member in voters if not member.leaving_since]
        others = (self.members[seat.identity] for seat in catalog.seats if not seat.voter)
        zones = {one.identity: one.zone for one in others if not (one.learner or one.leaving_since)}
        vacancies = max(0, catalog_voters(replicas) - len(voters))
        order = spread_order(zones, taken)[:vacancies]
        size = catalog_size(taken + [zones[identity] for identity in order], replicas, len(taken))
        for seat in catalog.seats:
            if seat.identity in order[: size - len(taken)]:
                seat.voter = True
                catalog.version = version

    def _move_to_emptier_zone(self, placement: Placement, version: int) -> None:
        """Move one replica from the fullest zone, unless another change is in progress.

        The old replica votes until the new one has caught up, so the new node may be down.
        """
        report = self.reports.get(placement.group)
        voters = self._voters(placement)
        seated = {member.identity for member in voters}
        if report is None or report.version < placement.version or set(report.voters) != seated:
            return
        taken = Counter(member.zone for member in voters)
        source = max(reversed(voters), key=lambda member: taken[member.zone])
        held = {seat.identity for seat in placement.seats}
        unused = (member for member in self.eligible() if member.identity not in held)
        target = min(unused, key=lambda member: taken[member.zone], default=None)
        if target is not None and taken[target.zone] + 1 < taken[source.zone]:
            self._seat(placement, target.identity, ExpectedMember(), source, version)
            _unseat(placement, source.identity, version)

    # --- Invariants ---

    def check_invariants(self) -> None:
        names = [member.name for member in self._staying()]
        assert len(set(names)) == len(names), "member names must be unique"
        assert not set(self.members) & set(self.removed), "a removed node is a member"
        for placement in self.placements.values():
            identities = [seat.identity for seat in placement.seats]
            assert len(set(identities)) == len(identities), "a node has two seats in one group"
            assert set(identities) <= set(self.members), "a seat belongs to a non-member"
            assert any(seat.voter for seat in placement.seats), "a group has no voter"


def _unseat(placement: Placement, identity: NodeId, version: int) -> None:
    seats = [seat for seat in placement.seats if seat.identity != identity]
    if len(seats) < len(placement.seats):
        del placement.seats[:]
        placement.seats.extend(seats)
        placement.version = version
