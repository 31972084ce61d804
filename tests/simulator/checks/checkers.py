"""Invariants that are checked after every turn of every node.

The checkers observe the records that each node passes to its write-ahead log and the status that it
reports. From the records they maintain a *shadow* of each replica's log. Each shadow entry has a
hash of all entries up to it, so comparing two entries compares two logs. The invariants come from
the Raft paper (figure 3) and from the key-value store:

* Election safety: each term has at most one leader.
* Log matching: logs with the same (index, term) are equal up to that index.
* Leader completeness: a new leader has every entry committed in an earlier term.
* A leader's match index for a replica covers only durable entries and never decreases.
* A committed entry is durable on a quorum, in both halves of a joint configuration.
* A leader changes the configuration only after the previous change is committed, and the old and
  new quorums intersect (section 6 of the Raft paper).
* State machine safety: a committed entry never differs or changes, and replicas with equal
  applied indexes have equal counters and rows.
* Term, vote, commit index and applied index change only as the paper allows, even across
  restarts, and revisions never decrease.
* A restarted node recovers all synced writes, followed by a prefix of the unsynced ones.
* Votes, acknowledgements and commits are sent only after their state is durable.

Nodes are keyed by their identity, a random number stored on disk, because a machine that lost its
disk is a new node. Replicas are keyed by (group, replica ID), because the members of a group can
change. The committed entries are kept (``log``) for the checks at the end of the run.

A violation raises :class:`Violation`, which the simulation reports with its seed.
"""

from collections.abc import Iterable

from kvorum_server.consensus.ready import Role
from kvorum_server.consensus.ready import Status as ConsensusStatus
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
from kvorum_server.storage.recovery import Recovered
from kvorum_server.types import (
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Envelope,
    GroupId,
    HardState,
    NodeId,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)
from tests.simulator.checks.quorums import is_quorum, quorums_intersect
from tests.simulator.checks.shadow import (
    EMPTY_CHAIN,
    Chain,
    Link,
    ObservedStatus,
    ShadowLog,
    ShadowNode,
    extend,
)


class Violation(AssertionError):
    """The cluster violated an invariant."""


def require(holds: bool, message: str) -> None:
    """Raise Violation with `message` unless `holds` is true."""
    if not holds:
        raise Violation(message)


class Checkers:
    """The invariant checkers for one cluster."""

    def __init__(self) -> None:
        self.nodes: dict[NodeId, ShadowNode] = {}
        self.leaders: dict[tuple[GroupId, int], NodeId] = {}
        self.matching: dict[tuple[GroupId, int, int], Chain] = {}
        self.agreed: dict[GroupId, list[tuple[Link, int]]] = {}
        """The committed entries from index 1, each with the term in which it was first reported."""
        self.owners: dict[tuple[GroupId, ReplicaId], NodeId] = {}
        """The node of each replica ID, according to the committed configurations."""
        self.states: dict[GroupId, dict[int, tuple[MachineStatus, str]]] = {}
        """The state machine's counters, such as its revision, by group and applied index.

        Each value is (counters, name of the node that reported them first).
        """
        self.rows: dict[tuple[GroupId, int], tuple[bytes, str]] = {}

    def log(self, group: GroupId) -> list[Entry]:
        """Return all committed entries of `group`."""
        return [link.entry for link, _ in self.agreed.get(group, ())]

    def _name(self, node: NodeId) -> str:
        return f"node {self.nodes[node].name}"

    # --- Records ---

    def appended(self, node: NodeId, records: tuple[Record, ...]) -> None:
        """Record that a node passed a write to its log."""
        shadow = self.nodes[node]
        for record in records:
            self._apply(node, shadow.current, record, live=True)
        shadow.unsynced.append(records)

    def synced(self, node: NodeId, writes: int) -> None:
        """Record that the oldest `writes` unsynced writes of a node are durable."""
        shadow = self.nodes[node]
        for records in shadow.unsynced[:writes]:
            for record in records:
                self._apply(node, shadow.durable, record, live=False)
        del shadow.unsynced[:writes]

    def _apply(
        self, node: NodeId, logs: dict[GroupId, ShadowLog], record: Record, *, live: bool
    ) -> None:
        match record:
            case ReplicaCreated(group, replica):
                logs[group] = ShadowLog(replica)
            case ReplicaRetired(group):
                del logs[group]
            case EntriesAppended(group, _, entries):
                self._append(node, group, logs[group], entries, live=live)
            case HardStateChanged(group, _, hard_state):
                if live:
                    self._check_hard_state(node, group, logs[group].hard_state, hard_state)
                logs[group].hard_state = hard_state
            case SnapshotInstalled(group, _, _, meta):
                old = logs[group]
                hard = old.hard_state
                hard = HardState(hard.term, hard.vote, max(hard.commit, meta.index))
                chain = self._agreed_chain(group, meta.index)
                logs[group] = ShadowLog(old.replica, meta.index, chain, [], hard)
            case LogCut(group, index=index):
                log = logs[group]
                if index > log.start:
                    log.base = log.chain(index)
                    del log.entries[: index - log.start]
                    log.start = index
            case _:
                return

    def _append(
        self,
        node: NodeId,
        group: GroupId,
        log: ShadowLog,
        entries: Iterable[Entry],
        *,
        live: bool,
    ) -> None:
        for entry in entries:
            where = f"{self._name(node)}, group {group}, entry {entry.index}"
            require(entry.index > log.start, f"{where}: replaces an entry that was compacted")
            require(entry.index <= log.last + 1, f"{where}: leaves a gap after {log.last}")
            del log.entries[entry.index - log.start - 1 :]
            chain = extend(log.chain(log.last), entry)
            log.entries.append(Link(entry, chain))
            known = self.matching.setdefault((group, entry.index, entry.term), chain)
            require(
                known == chain,
                f"log matching: {where} of term {entry.term} differs between two logs",
            )
            if live and entry.kind is EntryKind.CONFIGURATION:
                self.nodes[node].changes.setdefault(group, []).append(entry.index)

    def _check_hard_state(
        self, node: NodeId, group: GroupId, old: HardState, new: HardState
    ) -> None:
        where = f"{self._name(node)}, group {group}: {old} became {new}"
        require(new.term >= old.term, f"the term decreased: {where}")
        require(new.commit >= old.commit, f"the commit index decreased: {where}")
        if new.term == old.term:
            require(old.vote in (0, new.vote), f"a second vote in one term: {where}")

    def _agreed_chain(self, group: GroupId, index: int) -> Chain:
        if index == 0:
            return EMPTY_CHAIN
        chains = self.agreed.get(group, [])
        require(
            index <= len(chains),
            f"group {group}: a checkpoint covers the uncommitted entry {index}",
        )
        return chains[index - 1][0].chain

    def promised(self, node: NodeId, envelope: Envelope) -> None:
        """Check that the state which an outgoing message asserts is durable on the sender."""
        log = self.nodes[node].durable.get(envelope.group, ShadowLog())
        hard = log.hard_state
        match envelope.message:
            case AppendResponse(term, accepted=True, matched_index=index):
                kept = self._holds(node, envelope.group, term, index)
                require(
                    kept, f"{self._name(node)} acknowledged entry {index} before it was durable"
                )
            case VoteResponse(term, granted=True):
                require(
                    (hard.term, hard.vote) == (term, envelope.target_replica) or hard.term > term,
                    f"{self._name(node)} granted a vote in term {term} before the vote was durable",
                )
            case VoteRequest(term):
                require(
                    (hard.term, hard.vote) == (term, envelope.source_replica) or hard.term > term,
                    f"{self._name(node)} requested votes in term {term} before its own vote was "
                    "durable",
                )
            case _:
                return

    def _holds(self, node: NodeId, group: GroupId, term: int, index: int) -> bool:
        """Return whether `node` has durably stored the entry at `index`, which it acknowledged in
        `term`.
        """
        shadow = self.nodes[node]
        durable, current = shadow.durable.get(group), shadow.current.get(group)
        if durable is None or index > durable.last:
            return False
        # In the turn that produced the acknowledgement, the node may also have moved to a later
        # term and then removed the replica or replaced the entry. The acknowledgement then refers
        # to the previous log, which is still the durable one.
        if current is None:
            return index < durable.start or durable.entry(index).term <= term
        if index < max(durable.start, current.start):
            return True
        if index <= current.last and durable.chain(index) == current.chain(index):
            return True
        return term < current.hard_state.term and durable.entry(index).term <= term

    # --- Restarts ---

    def started(self, name: str, recovered: Recovered) -> None:
        """Check that a starting node recovered all synced writes and a prefix of the others."""
        node = recovered.identity
        shadow = self.nodes.get(node)
        self.nodes[node] = ShadowNode(name)
        logs = {group: self._log_of(node, recovered, group) for group in recovered.replicas}
        if shadow is not None:
            self._check_recovery(node, shadow, logs)
        durable = {group: log.copy() for group, log in logs.items()}
        self.nodes[node] = ShadowNode(name, logs, durable)

    def lost(self, node: NodeId) -> None:
        """Forget the durable state of a node that lost its disk."""
        del self.nodes[node]

    def _log_of(self, node: NodeId, recovered: Recovered, group: GroupId) -> ShadowLog:
        replica = recovered.replicas[group]
        start, _ = replica.log_start
        chain = self._agreed_chain(group, start)
        log = ShadowLog(replica.replica, start, chain, [], replica.hard_state)
        self._append(node, group, log, replica.entries, live=False)
        return log

    def _check_recovery(
        self, node: NodeId, shadow: ShadowNode, found: dict[GroupId, ShadowLog]
    ) -> None:
        actual = {group: log.fingerprint() for group, log in found.items()}
        possible = shadow.durable
        histories = [{group: log.fingerprint() for group, log in possible.items()}]
        for records in shadow.unsynced:
            for record in records:
                self._apply(node, possible, record, live=False)
            histories.append({group: log.fingerprint() for group, log in possible.items()})
        require(
            actual in histories,
            f"{self._name(node)} recovered {actual}, expected a state between the synced one, "
            f"{histories[0]}, and the one after {len(shadow.unsynced)} unsynced writes, "
            f"{histories[-1]}",
        )

    # --- Status ---

    def check_status(
        self, node: NodeId, group: GroupId, status: ConsensusStatus, machine: MachineStatus
    ) -> None:
        """Check the status of a replica after a turn."""
        shadow = self.nodes[node]
        before = shadow.seen.get(group)
        if before is None or before.replica != status.replica:
            before = ObservedStatus()
        now = ObservedStatus(
            status.replica,
            status.term,
            status.commit,
            status.applied,
            machine.revision,
            machine.compacted_revision,
            status.matched,
            status.configuration,
        )
        where = f"{shadow.name}, group {group}"
        for name in ("term", "commit", "applied", "revision", "compacted_revision"):
            old_value, new_value = getattr(before, name), getattr(now, name)
            require(
                new_value >= old_value, f"{where}: {name} decreased from {old_value} to {new_value}"
            )
        require(
            status.applied <= status.commit, f"{where}: the applied index exceeds the commit index"
        )
        if status.role is Role.LEADER:
            self._check_leader(node, group, status)
            self._check_matched(node, group, before, status)
        if status.commit > before.commit:
            self._check_committed(node, group, before, status)
        changes = shadow.changes.pop(group, None)
        if changes and status.role is Role.LEADER:
            self._check_changes(node, group, changes, status)
            if len(changes) == 1 and before.term == status.term:
                self._check_step(node, group, before.configuration, status.configuration)
        if machine.applied_index > before.applied or not before.applied:
            self._check_counters(node, group, machine)
        shadow.seen[group] = now

    def _check_leader(self, node: NodeId, group: GroupId, status: ConsensusStatus) -> None:
        other = self.leaders.setdefault((group, status.term), node)
        shadow = self.nodes[node]
        require(
            other == node,
            f"election safety: {other} and {node} ({shadow.name}) lead group {group} in term "
            f"{status.term}",
        )
        if (group, status.term) in shadow.leads:
            return
        shadow.leads.add((group, status.term))
        log = shadow.current[group]
        for index, (link, term) in enumerate(self.agreed.get(group, ()), 1):
            if index > log.start and status.term > term:
                require(
                    log.holds(index, link.chain),
                    f"leader completeness: {self._name(node)} leads group {group} in term "
                    f"{status.term} without the committed entry {index}",
                )

    def _check_matched(
        self, node: NodeId, group: GroupId, before: ObservedStatus, status: ConsensusStatus
    ) -> None:
        """Check that a leader's match indexes never decrease and cover only durable entries."""
        same_term = before.term == status.term
        log = self.nodes[node].current[group]
        for replica, index in status.matched.items():
            old_value = before.matched.get(replica, 0) if same_term else 0
            where = f"{self._name(node)}, group {group}: matched index of replica {replica}"
            require(index >= old_value, f"{where} decreased from {old_value} to {index}")
            if index == old_value or index <= log.start:
                continue
            other = self._durable(group, replica, status.configuration)
            # A replica that has moved to a later term may have replaced the entry since.
            if other is None or index < other.start or other.hard_state.term > status.term:
                continue
            require(
                other.holds(index, log.chain(index)),
                f"{where} is {index}, which that replica does not hold durably",
            )

    def _durable(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration
    ) -> ShadowLog | None:
        """Return the durable log of a replica, or None if its node does not hold it."""
        # A change that was never committed may have given the same ID to another node.
        shadow = self.nodes.get(configuration.identity_of(replica) or 0)
        log = None if shadow is None else shadow.durable.get(group)
        return log if log is not None and log.replica == replica else None

    def _check_committed(
        self, node: NodeId, group: GroupId, before: ObservedStatus, status: ConsensusStatus
    ) -> None:
        commit = status.commit
        log = self.nodes[node].current[group]
        agreed = self.agreed.setdefault(group, [])
        name = self._name(node)
        require(
            commit <= log.last, f"{name} committed entry {commit}, but its log ends at {log.last}"
        )
        for index in range(max(log.start, before.commit), commit):
            chain = log.chain(index + 1)
            if index < len(agreed):
                require(
                    agreed[index][0].chain == chain,
                    f"state machine safety: {name} committed an entry {index + 1} of group "
                    f"{group} that differs from the one committed earlier",
                )
            else:
                require(index == len(agreed), f"entry {index + 1} was committed before {index}")
                configurations = (before.configuration, status.configuration)
                self._check_quorum(name, group, index + 1, chain, configurations)
                agreed.append((log.entries[index - log.start], status.term))
                self._check_owners(group, agreed[-1][0].entry)

    def _check_owners(self, group: GroupId, entry: Entry) -> None:
        """Check that a replica ID is never reused for another node."""
        if entry.kind is EntryKind.CONFIGURATION:
            for member in Configuration.decode(entry.payload).members:
                owner = self.owners.setdefault((group, member.replica), member.identity)
                require(
                    owner == member.identity,
                    f"entry {entry.index} of group {group} reuses the replica ID {member.replica}",
                )

    def _check_quorum(
        self,
        name: str,
        group: GroupId,
        index: int,
        chain: Chain,
        configurations: tuple[Configuration | None, Configuration],
    ) -> None:
        """Check that an entry is durable on a quorum when it is first reported as committed.

        `configurations` holds the group's configurations before and after the node's latest step. A
        quorum of either one is enough.
        """
        logs = (shadow.durable.get(group) for shadow in self.nodes.values())
        holders = {log.replica for log in logs if log is not None and log.holds(index, chain)}
        # A configuration that was appended in this turn applies only from the next commit decision,
        # so the entry may have been committed under the previous one.
        known = [configuration for configuration in configurations if configuration is not None]
        require(
            any(is_quorum(configuration, holders) for configuration in known),
            f"{name} committed entry {index} of group {group}, which only the replicas "
            f"{sorted(holders)} hold durably, under {known}",
        )

    def _check_changes(
        self, node: NodeId, group: GroupId, changes: list[int], status: ConsensusStatus
    ) -> None:
        """Check that a leader starts a configuration change only after the last is committed."""
        log = self.nodes[node].current[group]
        for index in changes:
            if not log.start < index <= log.last or log.entry(index).term != status.term:
                continue
            open_changes = [
                link.entry.index
                for link in log.entries[: index - log.start - 1]
                if link.entry.kind is EntryKind.CONFIGURATION and link.entry.index > status.commit
            ]
            require(
                not open_changes,
                f"{self._name(node)} changed the configuration of group {group} in entry {index} "
                f"while {open_changes} were not committed",
            )

    def _check_step(
        self, node: NodeId, group: GroupId, before: Configuration | None, after: Configuration
    ) -> None:
        """Check that the quorums of consecutive configurations intersect."""
        if before is not None:
            require(
                quorums_intersect(before, after),
                f"{self._name(node)} changed the configuration of group {group} from {before} to "
                f"{after}, whose quorums may not intersect",
            )

    def _check_counters(self, node: NodeId, group: GroupId, machine: MachineStatus) -> None:
        name = self._name(node)
        states = self.states.setdefault(group, {})
        known, other = states.setdefault(machine.applied_index, (machine, name))
        require(
            known == machine,
            f"group {group}: {other} and {name} differ after the same entries: "
            f"{known} and {machine}",
        )

    def moved(self, node: NodeId, group: GroupId, applied: int) -> bool:
        """Return whether the applied index changed since this node's rows were last compared."""
        compared = self.nodes[node].compared
        before = compared.get(group, 0)
        compared[group] = applied
        return applied != before

    def check_rows(self, node: NodeId, group: GroupId, applied: int, digest: bytes) -> None:
        """Check that all replicas have the same row digest at an applied index."""
        name = self._name(node)
        known, other = self.rows.setdefault((group, applied), (digest, name))
        require(
            known == digest,
            f"group {group}: the rows of {other} and {name} differ after entry {applied}",
        )
