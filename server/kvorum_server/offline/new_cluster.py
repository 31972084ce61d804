"""``recover --force-new-cluster``: a new cluster on what one node of a lost one holds.

When a majority is lost for ever, nobody may commit or elect, and rightly so: a survivor cannot know
what the others had acknowledged. This makes the node the only voter of every group. It appends a
configuration entry of one voter, at a new term; the next start elects itself and commits all that
is in its log. What only the lost nodes had is lost. Left out: joining what several survivors hold
(choose the one that holds most).
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvorum_proto.command_pb2 import (
    COMMITTED,
    PENDING,
    CommandBatch,
    MemberInfo,
    Query,
    RaiseLevel,
    RecoverCluster,
    Result,
    SkipRevisions,
    Submission,
    TransactionInfo,
    TransactionsQuery,
)
from kvorum_proto.lost_nodes import write_lost_nodes
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config import Config
from kvorum_server.kv.group_view import revision_after
from kvorum_server.kv.machine import KvMachine
from kvorum_server.offline import ToolRefused
from kvorum_server.offline.log_check import LogCheck, newest_configuration
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.offline.verify import state_of, verify
from kvorum_server.placement.bootstrap import with_cluster_settings
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.placement.roster import INITIAL_LEVEL
from kvorum_server.state_machine import StateMachine
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.record import (
    ClusterRecovered,
    EntriesAppended,
    HardStateChanged,
    Record,
    ReplicaCreated,
    ReplicaRetired,
)
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.types import (
    CATALOG_GROUP,
    FEATURE_LEVEL,
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Member,
    NodeId,
)

TRANSACTIONS_SHOWN_MAX = 20


@dataclass(frozen=True, slots=True)
class SurvivorState:
    """What a survivor has of its cluster. ``founded``: the partitions that begin anew, empty."""

    survivor: MemberInfo
    others: Sequence[str]
    level: int
    held: Mapping[GroupId, RecoveredReplica]
    founded: Mapping[GroupId, RecoveredReplica]
    transactions: Sequence[str]
    """Lines about those that the loss has torn apart."""
    revision: int
    """The highest that it knows."""


def force_new_cluster(
    data: Path, confirm: Callable[[str], str], new_cluster_id: bytes, revision: int
) -> str:
    """Makes the node the first one of a new cluster, whose partitions go on at ``revision``; what
    to do next, for people.

    ``confirm`` is shown the warning and returns what the operator typed. Raises ToolRefused when
    that is not the id of the old cluster or the directory is not fit for it, and StorageError.
    """
    report = verify(data, lambda what, done, count: None)
    if not report.is_clean:
        raise ToolRefused(
            f"{data} is damaged ({report.findings.kept[0].line()}): choose another survivor, or "
            "restore a backup; 'kvorum-server verify' lists the damage"
        )
    with stopped_node(data) as (disk, check):
        state = check.reading.state
        if state.bootstrap is None:
            raise ToolRefused(f"the node in {data} belongs to no cluster yet: start it instead")
        old = Bootstrap.FromString(state.bootstrap)
        holding = _look_at(data, old, check)
        typed = confirm(warning_text(old, holding))
        if typed.strip() != old.cluster_id.hex():
            raise ToolRefused(
                f"{typed.strip()!r} is not the id of the cluster; nothing was changed"
            )
        records = _founding(holding.founded, check)
        # A clock may be behind the one of an earlier recovery.
        revision = revision_after(holding.revision, revision)
        replicas = {**holding.held, **holding.founded}
        records += recovery(old, holding.survivor, replicas, new_cluster_id, revision)
        write_records(disk, records)
    write_lost_nodes(data, holding.others)
    return (
        f"this node is the first one of the new cluster {new_cluster_id.hex()}; start it with the "
        "options that it had, look at its data, then bring in others with empty directories: "
        "kvorum member add"
    )


# --- What there is ---


def _look_at(data: Path, old: Bootstrap, check: LogCheck) -> SurvivorState:
    """Raises ToolRefused when the node cannot found anything."""
    lost = [group for group, replica in check.replicas.items() if replica.state_lost]
    if lost:
        raise ToolRefused(
            f"the state of group {lost[0]} is lost on this node: choose another survivor, or "
            "restore a backup"
        )
    held = {g: replica for g, replica in sorted(check.replicas.items()) if _holds_any(replica)}
    if CATALOG_GROUP not in held:
        raise ToolRefused("this node has no catalog yet: choose another survivor")
    with state_of(data) as engine:
        machine = catalog_of(engine, old, held[CATALOG_GROUP])
        members, level = machine.roster.members, machine.level
        survivor = members.pop(check.reading.state.identity, None)
        if survivor is None:
            raise ToolRefused(
                "the catalog of this node does not know the node itself: choose another survivor"
            )
        missing = [group for group in range(1, old.partitions + 1) if group not in held]
        first_space = 1 + max([*engine.spaces(), *(one.space for one in check.replicas.values())])
        partitions = _partitions(engine, old, held)
        transactions = {group: _open_transactions(one) for group, one in partitions.items()}
        founded = {
            group: _empty(
                group,
                check,
                survivor.identity,
                space,
                write_quorum=old.write_quorum,
                stamp=_time_of_all_that_waits_for(group, transactions),
            )
            for space, group in enumerate(missing, first_space)
        }
    survivor.learner, survivor.leaving_since = False, 0
    survivor.supported_level = FEATURE_LEVEL
    others = [member.name for member in members.values()]
    torn = list(_torn_transactions(transactions, missing))
    revision = max((one.status().revision for one in partitions.values()), default=0)
    return SurvivorState(survivor, others, level, held, founded, torn, revision)


def _holds_any(replica: RecoveredReplica) -> bool:
    """A newcomer that has nothing yet is no replica of anything."""
    is_voter = replica.replica in newest_configuration(replica).all_voters()
    return is_voter or bool(replica.entries) or replica.log_start[0] > 0


def _applied(machine: StateMachine, replica: RecoveredReplica) -> None:
    """All that the log has beyond the rows counts: the recovery commits it. It stays in memory,
    because nobody flushes the overlay.
    """
    for entry in replica.entries[machine.status().applied_index - replica.log_start[0] :]:
        if entry.index in replica.skipped:
            entry = replace(entry, kind=EntryKind.NO_OP, payload=b"")
        machine.apply(entry)


def catalog_of(engine: Engine, old: Bootstrap, replica: RecoveredReplica) -> CatalogMachine:
    """The catalog as this node would have it."""
    machine = CatalogMachine(
        space=replica.space, overlay=Overlay(engine), config=Config(), bootstrap=old
    )
    _applied(machine, replica)
    return machine


def _partitions(
    engine: Engine, old: Bootstrap, held: Mapping[GroupId, RecoveredReplica]
) -> dict[GroupId, KvMachine]:
    """The partitions as this node would have them."""
    machines = {}
    config = with_cluster_settings(Config(), old)
    for group, replica in held.items():
        if group == CATALOG_GROUP:
            continue
        machines[group] = KvMachine(
            space=replica.space, overlay=Overlay(engine), config=config, group=group
        )
        _applied(machines[group], replica)
    return machines


def _open_transactions(machine: KvMachine) -> Sequence[TransactionInfo]:
    """What a partition knows of transactions that are not over."""
    answer = machine.read(Query(transactions=TransactionsQuery()))
    assert isinstance(answer, Result), "a short answer"
    return answer.transactions.transactions


def _time_of_all_that_waits_for(
    group: GroupId, transactions: Mapping[GroupId, Sequence[TransactionInfo]]
) -> int:
    """A log time at which a lost partition would commit nothing more of what waits for its word:
    begun there, its successor says so at the first question.
    """
    return max(
        (
            one.transaction.not_after + 1
            for known in transactions.values()
            for one in known
            if one.outcome == PENDING and one.transaction.primary == group
        ),
        default=0,
    )


def _torn_transactions(
    found: Mapping[GroupId, Sequence[TransactionInfo]], lost: Collection[GroupId]
) -> Iterator[str]:
    """Whose parts are not all here, or whose outcome is not."""
    waiting = {
        (group, one.transaction.number)
        for group, transactions in found.items()
        for one in transactions
        if one.outcome == PENDING
    }
    for group, transactions in found.items():
        for one in transactions:
            identity = one.transaction
            name = f"{identity.number.hex()}-{identity.primary}-{identity.not_after}"
            if one.outcome == PENDING and identity.primary in lost:
                yield (
                    f"transaction {name}: group {identity.primary} knew its outcome; what it would "
                    f"write in group {group} is dropped, unless another group knows that it was "
                    "committed"
                )
            elif one.outcome == COMMITTED:
                for other in one.participants:
                    if other in lost or (other, identity.number) not in waiting:
                        yield (
                            f"transaction {name}: was committed, and what it wrote in group "
                            f"{other} may be lost"
                        )


def _empty(
    group: GroupId,
    check: LogCheck,
    identity: NodeId,
    space: int,
    *,
    write_quorum: int,
    stamp: int,
) -> RecoveredReplica:
    """A replica of a partition that begins anew, under an id that this node has never held."""
    known = check.reading.state.retired.get(group, 0)
    present = check.replicas.get(group)
    replica = 1 + (known if present is None else present.replica)
    alone = Configuration.initial((identity,), write_quorum=write_quorum)
    configuration = replace(
        alone, voters=(replica,), members=(Member(replica, identity),), next_replica=replica + 1
    )
    return RecoveredReplica(
        group=group,
        replica=replica,
        space=space,
        hard_state=HardState(),
        log_start=(0, 0),
        log_start_stamp=stamp,
        configuration=configuration,
        entries=[],
        checkpoint_index=0,
    )


# --- What is written ---


def _founding(founded: Mapping[GroupId, RecoveredReplica], check: LogCheck) -> list[Record]:
    """The partitions that begin anew take the place of replicas that held nothing.

    Without them nothing that looks at all partitions would ever work again. Whoever waits for their
    word on a transaction gets it from the new ones, which know of none: it ends.
    """
    records: list[Record] = []
    for group, new in founded.items():
        if group in check.replicas:
            records.append(ReplicaRetired(group, check.replicas[group].replica))
        records.append(ReplicaCreated(group, new.replica, new.space, new.configuration))
    return records


def recovery(
    old: Bootstrap,
    survivor: MemberInfo,
    replicas: Mapping[GroupId, RecoveredReplica],
    cluster_id: bytes,
    revision: int,
) -> list[Record]:
    """All that a recovery writes: the new bootstrap record, and in every log a configuration of one
    voter. A command follows it. That of the catalog forgets the other members; every configuration
    says that it follows that command, so that no leader acts on an older catalog. That of a
    partition skips revisions.

    Revisions skip to the microseconds since 1970. The survivor does not know how far the lost nodes
    had come, but no partition writes a million times a second for its whole life. So revisions and
    fencing tokens begin above all that were ever given out, also by an earlier recovery, and who
    asks for what happened since an older revision is told that it is compacted. The entry that says
    so needs feature level 2, which the new cluster therefore has.
    """
    forget = _end_of(replicas[CATALOG_GROUP]).index + 2
    commands = {
        CATALOG_GROUP: (
            Submission(recover_cluster=RecoverCluster(survivor=survivor, groups=sorted(replicas))),
            Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL)),
        )
    }
    skip = (Submission(skip_revisions=SkipRevisions(revision=revision)),)
    bootstrap_record = new_bootstrap_record(old, cluster_id)
    records: list[Record] = [
        ClusterRecovered(bootstrap_record.SerializeToString(deterministic=True))
    ]
    for group, replica in sorted(replicas.items()):
        alone = _sole_voter(replica, survivor.identity, version=forget)
        command = replace(
            alone,
            index=alone.index + 1,
            kind=EntryKind.COMMANDS,
            level=FEATURE_LEVEL,
            payload=CommandBatch(submissions=commands.get(group, skip)).SerializeToString(),
        )
        hard_state = HardState(alone.term, replica.replica, replica.hard_state.commit)
        records += [
            HardStateChanged(group, replica.replica, hard_state),
            EntriesAppended(group, replica.replica, (alone, command)),
        ]
    return records


def new_bootstrap_record(old: Bootstrap, cluster_id: bytes) -> Bootstrap:
    """The bootstrap record of the new cluster: that of the old one under another id.

    Its members stay, although they are gone: the catalog begins as the bootstrap record says, and a
    replica that has only the log must come to the same catalog as one that has its rows.

    Were the old id kept, a lost majority that came back (a machine repaired, a network healed)
    would elect its own leader beside the survivor, and both would be right: two clusters under one
    name, and nobody could tell. So peers and clients of the old cluster are refused by its id, and
    the old nodes can only come back empty. The id comes in the same write as the new
    configurations.
    """
    assert cluster_id != old.cluster_id, "the old cluster must never take the new one for itself"
    bootstrap = Bootstrap()
    bootstrap.CopyFrom(old)
    bootstrap.cluster_id = cluster_id
    bootstrap.recovered_from = old.cluster_id
    return bootstrap


def _sole_voter(replica: RecoveredReplica, identity: NodeId, *, version: int) -> Entry:
    """The entry that makes a replica the only voter of its group.

    Its term is above every one that this replica has heard of. It follows everything that the log
    holds, so what was not known to be committed becomes so as well: it may have been acknowledged.
    ``version`` may be lower than before: versions are indexes of the catalog's log, and of that the
    survivor may have held less than the group's last leader.
    """
    end, before = _end_of(replica), newest_configuration(replica)
    configuration = Configuration(
        voters=(replica.replica,),
        outgoing=(),
        learners=(),
        members=(Member(replica.replica, identity),),
        next_replica=max(before.next_replica, replica.replica + 1),
        version=version,
        write_quorum=before.write_quorum,
    )
    term = max(replica.hard_state.term, end.term) + 1
    return Entry(
        end.index + 1, term, EntryKind.CONFIGURATION, end.stamp, end.level, configuration.encode()
    )


def _end_of(replica: RecoveredReplica) -> Entry:
    """The last entry of a log; for a log that was cut behind its last one, what is known of it."""
    if replica.entries:
        return replica.entries[-1]
    index, term = replica.log_start
    return Entry(index, term, EntryKind.NO_OP, replica.log_start_stamp, INITIAL_LEVEL, b"")


# --- What the operator has to know ---


def warning_text(old: Bootstrap, holding: SurvivorState) -> str:
    """All that the operator has to know before."""
    own, other_names = holding.survivor.name, ", ".join(sorted(holding.others)) or "none"
    torn = list(holding.transactions[:TRANSACTIONS_SHOWN_MAX])
    if len(holding.transactions) > len(torn):
        torn.append(f"and {len(holding.transactions) - len(torn)} transactions more")
    upgrade = [
        "",
        f"The new cluster has feature level {FEATURE_LEVEL}: older releases cannot be part of it.",
    ]
    return "\n".join(
        [
            f"!!! This founds a NEW cluster on {own}, with what {own} holds and nothing else. !!!",
            "",
            f"old cluster: {old.cluster_id.hex()}",
            f"its other nodes: {other_names}",
            "",
            "ACKNOWLEDGED WRITES MAY BE LOST: all that the other nodes had and this one lacks:",
            *(f"  {line}" for replica in holding.held.values() for line in _limits(replica)),
            *(
                f"  group {group}: EVERYTHING; it has no replica here, and begins anew, empty"
                for group in holding.founded
            ),
            *(f"  {line}" for line in torn),
            *(upgrade if holding.level < FEATURE_LEVEL else ()),
            "",
            f"NEVER START THE OTHER NODES AGAIN with their data ({other_names}): they would go on",
            "as the old cluster, and clients would write to both. Remove their data directories.",
            "They can come back empty only, by 'kvorum member add'.",
            "",
            "Clients that know the old cluster id are refused until they are started again.",
            "Do this only when a majority is lost FOR EVER. If its disks exist, start it instead.",
        ]
    )


def _limits(replica: RecoveredReplica) -> Iterator[str]:
    last = replica.log_start[0] + len(replica.entries)
    term = replica.entries[-1].term if replica.entries else replica.log_start[1]
    stamp = replica.entries[-1].stamp if replica.entries else replica.log_start_stamp
    yield (
        f"group {replica.group}: every entry after {last} (term {term}, log time {stamp} ms), and "
        f"any that another leader put in its place"
    )
    commit = replica.hard_state.commit
    if commit < last:
        yield (
            f"group {replica.group}: entries {commit + 1} to {last} were not known to be committed "
            "here; they are kept, and become so"
        )
