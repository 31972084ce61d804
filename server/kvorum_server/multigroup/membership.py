"""What a node does about members: it lets leaders change them, reports them, and leaves when told.

Everything is decided elsewhere, who shall be a member in the catalog, who is one in the log of each
group. What the catalog should know is said to its leader by a call (``group_requests.py``), and
again until its effect is seen.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Protocol

from kvorum_proto.command_pb2 import (
    GroupReport,
    JoinMember,
    RaiseLevel,
    ReportGroup,
    SetMember,
    SetTokenKey,
    Submission,
)
from kvorum_server.auth.user_limits import LIMITS_LEVEL
from kvorum_server.config import Config
from kvorum_server.consensus.quorum import keeps_serving
from kvorum_server.events import JoinRequested
from kvorum_server.multigroup.balancing import Balancing
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.multigroup.group_requests import GroupRequests
from kvorum_server.multigroup.leadership import hand_over, reachable
from kvorum_server.multigroup.reconcile import next_step
from kvorum_server.multigroup.removed_users import release_removed_users
from kvorum_server.multigroup.replica_registry import ReplicaRegistry
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.replica import Replica
from kvorum_server.types import (
    CATALOG_GROUP,
    FEATURE_LEVEL,
    AppendRequest,
    Configuration,
    Entry,
    Envelope,
    GroupId,
    HeartbeatRequest,
    Member,
    NodeId,
    ReplicaRemoved,
    SnapshotChunk,
)

FORGOTTEN_TIMEOUTS = 30
"""A learner that has heard no leader for so many of the longest election timeouts may have been
forgotten."""

REPORT_TICKS, QUIET_REPORT_TICKS = 8, 40
"""All groups are looked at after so many ticks, those with a change under way at every one. A
report that the catalog does not show yet is repeated as often. A node that leads nothing looks less
often, unless the catalog has changed."""

TOKEN_KEY_BYTES = 32

ONLY_PARTITION: GroupId = 1
"""The group of the first partition, which may be the only one."""


class SecretSource(Protocol):
    """A ``random.SystemRandom``; in the simulator a seeded ``random.Random``."""

    def randbytes(self, count: int, /) -> bytes:
        """So many bytes that nobody can guess."""
        ...


class MembershipManager:
    """The part of one Host; ``peers`` is the Host's own set of connected nodes."""

    def __init__(
        self,
        *,
        identity: NodeId,
        config: Config,
        replicas: ReplicaRegistry,
        directory: ClusterView,
        peers: Collection[NodeId],
        calls: GroupRequests,
        secrets: SecretSource,
    ) -> None:
        self._calls = calls
        self._secrets = secrets
        self._identity = identity
        self._config = config
        self._replicas = replicas
        self._directory = directory
        self._peers = peers
        self._balancing = Balancing(config=config, peers=peers)
        self.address = ""
        """Where others reach this node; empty: as the catalog has it."""
        self._ticks = self._looked_at = 0
        self._seen_catalog = 0
        self._seen: dict[GroupId, Configuration] = {}
        """The configuration that each replica had applied when it was last looked at."""
        self._settled: set[GroupId] = set()
        """Groups that nothing was to be done for then: they are looked at less often."""
        self._fitting: dict[GroupId, tuple[Configuration, int]] = {}
        """Configurations that are as the placement of this version wants them."""

    # --- Every tick ---

    def tick(self, outbox: Outbox) -> list[Replica]:
        """Takes the next step of every change that is this node's to make; returns the replicas
        that it has looked at.
        """
        self._ticks += 1
        is_for_all = self._ticks >= self._looks_at()
        self._balancing.tick()
        if is_for_all:
            self._looked_at, self._seen_catalog = self._ticks, self._directory.catalog_index
            self._balance(outbox)
            self._describe(outbox)
            self._reach_initial_level(outbox)
            self._draw_token_key(outbox)
            catalog = self._directory.catalog
            if catalog is not None and catalog.level >= LIMITS_LEVEL:
                release_removed_users(catalog.accounts, self._replicas.by_group.values())
        replicas = [
            replica
            for group, replica in self._replicas.by_group.items()
            if is_for_all or group not in self._settled
        ]
        for replica in replicas:
            self._settled.add(replica.group)
            before = self._seen.get(replica.group)
            self._seen[replica.group] = replica.applied_configuration
            if replica.is_leader:
                if before is not None and before is not replica.applied_configuration:
                    self._notify_removed(replica, before, outbox)
                self._reconcile(replica, outbox)
                if is_for_all:
                    self._report(replica, outbox)
            elif self._is_gone(replica):
                self.end(replica, outbox)
        return replicas

    @property
    def rest_ticks(self) -> int:
        """In how many of the next ticks there is nothing to look at."""
        is_settled = self._settled.issuperset(self._replicas.by_group)
        return max(0, self._looks_at() - self._ticks - 1) if is_settled else 0

    def _looks_at(self) -> int:
        """The tick of the next look at all groups; leaders send heartbeats in the same one."""
        is_quiet = self._seen_catalog == self._directory.catalog_index and not any(
            replica.is_leader for replica in self._replicas.by_group.values()
        )
        every = QUIET_REPORT_TICKS if is_quiet else REPORT_TICKS
        return (self._looked_at // every + 1) * every

    def rest(self, ticks: int) -> None:
        """So many ticks have passed without a look."""
        self._ticks += ticks
        self._balancing.tick(ticks)

    def _reconcile(self, replica: Replica, outbox: Outbox) -> None:
        """The leader takes the next step towards the placement of its group."""
        catalog = self._directory.catalog
        self._settled.discard(replica.group)
        if catalog is None:
            # Who has no catalog cannot know what its group needs: somebody else should lead.
            hand_over(replica, self._peers, None)
            return
        placement = catalog.placement(replica.group)
        configuration = replica.consensus.configuration
        fitting, version = self._fitting.get(replica.group, (None, 0))
        if fitting is configuration and version == placement.version and not replica.gone:
            self._settled.add(replica.group)
            replica.waiting_for = ""
            return
        is_moving = catalog.roster.is_spread and replica.group != CATALOG_GROUP
        able = replica.consensus.with_state().intersection(reachable(replica, self._peers))
        step = next_step(
            configuration,
            placement,
            replica.caught_up() & able,  # who had caught up and died would vote, and be missing
            able,
            self._directory.name_of,
            voters_min=sum(seat.voter for seat in placement.seats) if is_moving else 0,
            gone=replica.gone,
        )
        replica.waiting_for = step.waiting
        if replica.group == CATALOG_GROUP:
            replica.waiting_for = step.waiting or self._balancing.waiting_for
        if step.configuration is None:
            if not step.waiting:
                self._settled.add(replica.group)
                if replica.group != CATALOG_GROUP:
                    self._fitting[replica.group] = configuration, placement.version
            return
        outcome = replica.reconfigure(step.configuration, self._directory.level)
        if isinstance(outcome, Entry):
            details = describe(step.configuration)
            outbox.transitions.append(replica.transition("members change", details))

    def _balance(self, outbox: Outbox) -> None:
        """Partitions and leaders get to where they should be."""
        catalog, bootstrap = self._directory.catalog, self._replicas.bootstrap
        if catalog is None or bootstrap is None:
            return
        for group, replica in self._replicas.by_group.items():
            successor = self._successor(replica, catalog)
            if successor is None:
                self._balancing.keep(group)
            else:
                self._balancing.transfer(replica, catalog, successor)
            if group == CATALOG_GROUP and catalog.roster.is_spread:
                if replica.is_leader:
                    for submission in self._balancing.plan(replica, catalog, bootstrap):
                        self.call(submission, outbox)
                else:
                    self._balancing.stop_planning()

    def _successor(self, replica: Replica, catalog: CatalogMachine) -> NodeId | None:
        """Another node that should lead a group which this one leads."""
        roster = catalog.roster
        if not replica.is_leader or (replica.group == CATALOG_GROUP) == roster.is_spread:
            return None
        leader = (
            roster.preferred_leader(replica.group)
            if roster.is_spread
            else self._directory.leader_of(ONLY_PARTITION)
        )
        return None if leader == self._identity else leader

    def _notify_removed(self, replica: Replica, before: Configuration, outbox: Outbox) -> None:
        """Tells those whom committed entries have left out. A voter would ask for votes and learn
        it then; a learner asks nobody, and would wait for ever for a leader that has forgotten it.
        """
        for member in before.members:
            gone = member.replica
            if gone != replica.replica and replica.applied_configuration.has_lost(gone):
                outbox.send_message(
                    member.identity, replica.group, replica.replica, gone, ReplicaRemoved(gone)
                )

    def _report(self, replica: Replica, outbox: Outbox) -> None:
        """Tells the catalog what the members of a group are, unless it knows."""
        catalog = self._directory.catalog
        index, configuration = replica.applied_configuration_index, replica.applied_configuration
        if catalog is None or configuration.is_joint:
            return
        known = catalog.roster.reports.get(replica.group)
        if known is not None and known.index >= index:
            return
        report = GroupReport(
            group=replica.group,
            index=index,
            version=configuration.version,
            voters=[configuration.identity_of(voter) or 0 for voter in configuration.voters],
            learners=[configuration.identity_of(one) or 0 for one in configuration.learners],
            next_replica=configuration.next_replica,
        )
        self.call(Submission(report_group=ReportGroup(report=report)), outbox)

    def _describe(self, outbox: Outbox) -> None:
        """Tells the catalog what this node was started as, unless it knows.

        It may have another address, zone or weight than before, or be an upgraded one.
        """
        catalog = self._directory.catalog
        known = None if catalog is None else catalog.roster.members.get(self._identity)
        if known is None or known.leaving_since:
            return
        described = SetMember(
            identity=self._identity,
            name=known.name,
            address=self.address or known.address,
            supported_level=FEATURE_LEVEL,
            zone=self._config.zone,
            weight=self._config.weight,
        )
        told = (known.address, known.supported_level, known.zone, known.weight)
        now = (described.address, described.supported_level, described.zone, described.weight)
        if told != now:
            self.call(Submission(set_member=described), outbox)

    def _reach_initial_level(self, outbox: Outbox) -> None:
        """Raise a new cluster to the level of its bootstrap record once all members support it.

        Every node sends the command, because the catalog leader may run a release that does not.
        """
        catalog, bootstrap = self._directory.catalog, self._replicas.bootstrap
        if catalog is None or bootstrap is None or catalog.level >= bootstrap.level:
            return
        if all(member.supported_level >= bootstrap.level for member in catalog.members()):
            self.call(Submission(raise_level=RaiseLevel(level=bootstrap.level)), outbox)

    def _draw_token_key(self, outbox: Outbox) -> None:
        """The leader of the catalog draws what signs tokens as soon as there are users: they log in
        from the moment on in which rights count.
        """
        catalog = self._directory.catalog
        if catalog is None or not catalog.needs_token_key:
            return
        if self._replicas.by_group[CATALOG_GROUP].is_leader:
            key = self._secrets.randbytes(TOKEN_KEY_BYTES)
            self.call(Submission(set_token_key=SetTokenKey(key=key)), outbox)

    def _is_gone(self, replica: Replica) -> bool:
        """Whether committed entries say that this replica is a member no more, or never was one.

        The latter is one to which a leader gave an id in a change that was not committed. The next
        leader knows nothing of it; should it give a larger id to this node, that one takes over.

        Its own say so, those of a peer that answers its messages with ``ReplicaRemoved``, or a
        report in the catalog.
        """
        applied, index = replica.applied_configuration, replica.applied_configuration_index
        if replica.was_removed or applied.has_lost(replica.replica):
            return True
        catalog = self._directory.catalog
        report = None if catalog is None else catalog.roster.reports.get(replica.group)
        if report is None or (applied.voters and report.index <= index):
            return applied.replica_of(self._identity) is None and self._is_forgotten(replica)
        is_member = self._identity in report.voters or self._identity in report.learners
        is_known = report.next_replica > replica.replica
        return not is_member and (is_known or self._is_forgotten(replica))

    def _is_forgotten(self, replica: Replica) -> bool:
        """Whether no leader has spoken to a learner for so long that there may be none that knows
        it.

        Not in the catalog: every member has a replica of it, and who is none hears that from its
        peers. A node without one takes itself for removed, for good; and there may just be no
        leader.
        """
        is_voter = replica.replica in replica.consensus.configuration.all_voters()
        timeout = FORGOTTEN_TIMEOUTS * self._config.election_ticks_max
        is_silent = replica.consensus.elapsed >= timeout
        return is_silent and not is_voter and replica.group != CATALOG_GROUP

    # --- Calls ---

    def join_requested(self, event: JoinRequested, outbox: Outbox) -> None:
        """A node without a cluster has said hello; if it is expected, it becomes a member."""
        catalog = self._directory.catalog
        if catalog is None or event.name not in catalog.roster.expected:
            return
        join = JoinMember(
            identity=event.identity,
            name=event.name,
            address=event.address,
            supported_level=event.supported_level,
            zone=event.zone,
            weight=event.weight,
        )
        self.call(Submission(join_member=join), outbox)

    def call(self, submission: Submission, outbox: Outbox) -> None:
        """A command for the leader of the catalog, wherever that is."""
        self._calls.ask(CATALOG_GROUP, submission, outbox)

    # --- Beginning and ending ---

    def begin(self, peer: NodeId, envelope: Envelope, outbox: Outbox) -> Replica | None:
        """The replica that a leader's message is for, when it has to be made; None when it is not a
        leader's message.

        A smaller id on this node was removed before a larger one was given out.

        It begins empty, as a learner. Nothing else but the bootstrap record makes a replica.
        """
        if self._replicas.bootstrap is None:
            return None
        message = envelope.message
        group, target = envelope.group, envelope.target_replica
        if not isinstance(message, AppendRequest | HeartbeatRequest | SnapshotChunk):
            return None
        present = self._replicas.by_group.get(group)
        if present is not None:
            self.end(present, outbox)
        source = Member(envelope.source_replica, peer)
        # Who it is, and who spoke; it knows of no voters and takes nobody for removed.
        configuration = Configuration(
            voters=(),
            outgoing=(),
            learners=(target,),
            members=(source, Member(target, self._identity)),
            next_replica=0,
        )
        replica = self._replicas.create(group, target, configuration, outbox)
        outbox.transitions.append(replica.transition("replica begins", {"leader": source.replica}))
        return replica

    def end(self, replica: Replica, outbox: Outbox) -> None:
        """A replica that is a member no more goes, with its log and its rows."""
        outbox.transitions.append(replica.transition("replica removed", {}))
        self._replicas.retire(replica, outbox)

    # --- Looking ---

    def unguarded(self) -> str:
        """Why rights would not keep anybody out now; empty when they would.

        For the leader of the catalog. Its peers have TLS if they are connected and it takes nobody
        without.
        """
        config, catalog = self._config, self._directory.catalog
        if not config.tls_certificate:
            return "nodes need TLS: give them certificates (kvorum cert)"
        if config.tls_plain != "refused":
            return "nodes still take connections without TLS: start them without --tls-plain"
        for member in catalog.members() if catalog is not None else ():
            if member.identity != self._identity and member.identity not in self._peers:
                return (
                    f"{member.name} cannot be reached, and would go on letting everybody in: start "
                    "it, or remove it"
                )
        return ""

    def quorum_without(self, identity: NodeId) -> str:
        """Why the groups of this node could not do without a node now; empty when they could.

        For the leader of the catalog, whom all nodes have to answer. Where there are several
        partitions they move away first, so only the catalog counts.
        """
        alive = reachable(self._replicas.by_group[CATALOG_GROUP], self._peers).values()
        catalog = self._directory.catalog
        is_spread = catalog is not None and catalog.roster.is_spread
        for group, replica in sorted(self._replicas.by_group.items())[: 1 if is_spread else None]:
            configuration = replica.consensus.configuration
            rest = tuple(
                voter
                for voter in configuration.voters
                if configuration.identity_of(voter) != identity
            )
            if len(rest) == len(configuration.voters):
                continue
            without = replace(configuration, voters=rest, outgoing=())
            connected = {
                member.replica for member in configuration.members if member.identity in alive
            }
            able = connected & replica.consensus.with_state()
            if not rest or not keeps_serving(configuration, without, able):
                missing = [
                    f"{self._directory.name_of(configuration.identity_of(voter))} "
                    f"{'has no state yet' if voter in connected else 'not connected'}"
                    for voter in rest
                    if voter not in able
                ]
                return (
                    f"group {group} would have no quorum, "
                    f"{' and '.join(missing) or 'it votes alone'}"
                )
        return ""


def describe(configuration: Configuration) -> dict[str, str | int]:
    """A configuration for a log line.

    >>> describe(Configuration.initial((11, 22, 33)))
    {'voters': '1 2 3', 'outgoing': '', 'learners': ''}
    """
    return {
        "voters": " ".join(map(str, configuration.voters)),
        "outgoing": " ".join(map(str, configuration.outgoing)),
        "learners": " ".join(map(str, configuration.learners)),
    }
