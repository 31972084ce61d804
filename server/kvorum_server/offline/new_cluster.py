"""``recover --force-new-cluster``: creates a new cluster from one surviving node.

After a majority is lost permanently, the cluster cannot commit or elect, because a survivor cannot
know what the other nodes acknowledged. This tool makes the survivor the only voter of every group
by appending a configuration entry in a new term. On its next start, the node elects itself and
commits its whole log. Writes that only the lost nodes had are lost. If the survivor's state is
corrupt or lost, or ``--also`` names the directories of other nodes, ``salvage.py`` first assembles
the best state and log. If the survivor's log is corrupt or lost, ``log_rebuild.py`` replaces it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from kvorum_proto.command_pb2 import (
    PENDING,
    CommandBatch,
    MemberInfo,
    RaiseLevel,
    RecordArchive,
    RecoverCluster,
    SkipRevisions,
    Submission,
)
from kvorum_proto.files.lost_nodes import write_lost_nodes
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.kv.versions.group_view import revision_after
from kvorum_server.offline import ToolError
from kvorum_server.offline.log_check import LogCheck, last_entry, newest_configuration
from kvorum_server.offline.log_rebuild import usable_log
from kvorum_server.offline.partition_ends import archive_lines, end_lines, end_time_us
from kvorum_server.offline.replay import replayed_catalog, replayed_partition
from kvorum_server.offline.salvage import salvaged
from kvorum_server.offline.stopped_node import locked_log, write_records
from kvorum_server.offline.stored_groups import UNKNOWN_CLUSTER_ID
from kvorum_server.offline.torn_transactions import PartitionTransactions, torn_transactions
from kvorum_server.offline.verify import state_of, verify
from kvorum_server.storage.data_directory import STATE_DIRECTORY, has_database, has_log, quarantines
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
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Member,
    NodeId,
)


@dataclass(frozen=True, slots=True)
class SurvivorState:
    """The data on the node that is about to become a new cluster.

    ``held`` has the node's replicas, except learners that never received data. All other partitions
    have lost their data, and ``recreated`` has an empty replica for each of them.
    """

    survivor: MemberInfo
    others: Sequence[str]
    """The names of the old cluster's other members."""
    level: int
    """The old cluster's feature level."""
    held: Mapping[GroupId, RecoveredReplica]
    recreated: Mapping[GroupId, RecoveredReplica]
    ends_us: Mapping[GroupId, int]
    """The Unix time of the last write of each partition in ``held``, or 0 if it is unknown."""
    archives: Sequence[RecordArchive]
    transactions: Sequence[str]
    """One warning for each transaction that may lose its outcome or some of its writes."""
    revision: int
    """The highest revision among the partitions that this node has a replica of."""
    unreadable: Sequence[str]
    """One line for each part of the state or the log that is unreadable."""


def force_new_cluster(
    data: Path,
    confirm: Callable[[str], str],
    new_cluster_id: bytes,
    revision: int,
    *,
    donors: Sequence[Path] = (),
    may_lose_rows: bool = False,
) -> str:
    """Turn the stopped node in `data` into the only member of a new cluster. Return instructions
    for the operator.

    Each partition's revision counter is raised to at least `revision`.

    `confirm` is called with a warning about data loss, and returns what the operator typed. The
    operator must type the old cluster id to proceed.

    `donors` are the data directories of other nodes, which supply the rows, entries and groups that
    this node cannot read or does not have. Rows that no directory can supply, and a corrupt or
    missing log, are given up only with `may_lose_rows`.

    Raise ToolError if the operator does not confirm or the directory is unsuitable, or StorageError
    if the storage fails.
    """
    # `verify` also rejects a directory that has neither a log nor a database.
    is_only_state = has_database(data) and not has_log(data)
    is_clean = not is_only_state and verify(data, lambda what, done, count: None).is_clean
    with locked_log(data) as disk, ExitStack() as stack:
        check, rebuilt_log = usable_log(data, disk)
        old = _bootstrap_of(data, check)
        salvage = None
        has_lost_state = any(replica.state_lost for replica in check.replicas.values())
        if is_clean and not has_lost_state and not donors and rebuilt_log is None:
            engine = stack.enter_context(state_of(data))
        else:
            salvage = stack.enter_context(salvaged(data, check, old, donors))
            engine = salvage.engine
        losses = list(rebuilt_log.losses()) if rebuilt_log else []
        losses += salvage.losses if salvage else []
        if losses and not may_lose_rows:
            raise ToolError(
                f"some data is unreadable: {'; '.join(losses)}; nothing was changed; name other "
                "nodes' directories with --also, restore a backup, or pass --accept-loss"
            )
        survivor_state = _inspect_survivor(engine, old, check, losses)
        confirmation = confirm(warning_text(old, survivor_state))
        if confirmation.strip() != old.cluster_id.hex():
            raise ToolError(
                f"the confirmation {confirmation.strip()!r} is not the id of the cluster; "
                "nothing was changed"
            )
        records: list[Record] = []
        if salvage is not None:
            # A rebuilt log does not exist yet, so all its records are written together below.
            append = records.extend if rebuilt_log else partial(write_records, disk)
            records.extend(salvage.install(append))
        records += _replacement_records(survivor_state.recreated, check)
        # `revision` comes from a clock, which may be behind the clock of an earlier recovery. The
        # stored revisions can therefore be higher.
        revision = revision_after(survivor_state.revision, revision)
        replicas = {**survivor_state.held, **survivor_state.recreated}
        records += recovery(old, survivor_state.survivor, replicas, new_cluster_id, revision)
        if rebuilt_log is None:
            write_records(disk, records)
        else:
            rebuilt_log.install(disk, records)
        write_lost_nodes(data, survivor_state.others)
    return (
        f"this node is the first one of the new cluster {new_cluster_id.hex()}; start it with its "
        "previous options, check its data, then add other nodes with empty directories: kvorum "
        "member add"
    )


# --- Inspecting the survivor ---


def _bootstrap_of(data: Path, check: LogCheck) -> Bootstrap:
    """Return the bootstrap record in `check`. Raise ToolError if there is none."""
    if check.reading.state.bootstrap is not None:
        return Bootstrap.FromString(check.reading.state.bootstrap)
    if found := quarantines(data):
        name = found[-1].name
        moves = f"move its {name} to {data}"
        # A state on a separate disk cannot move into the quarantine of the log.
        if (data / STATE_DIRECTORY / name).is_dir():
            moves += f" and its {STATE_DIRECTORY}/{name} to {data / STATE_DIRECTORY}"
        raise ToolError(
            f"the node in {data} has quarantined its data; to recover from that data, rename "
            f"{data}, {moves}, and run this command again"
        )
    raise ToolError(
        f"the node in {data} belongs to no cluster yet, so there is nothing to recover; "
        "start it normally"
    )


def _inspect_survivor(
    engine: Engine, old: Bootstrap, check: LogCheck, unreadable: Sequence[str]
) -> SurvivorState:
    """Read the survivor's state and log. Raise ToolError if they cannot start a new cluster."""
    held = {
        group: replica for group, replica in sorted(check.replicas.items()) if _has_joined(replica)
    }
    if CATALOG_GROUP not in held:
        raise ToolError(
            "this node has no copy of the cluster's membership data, so the cluster cannot be "
            "recovered from it; choose another surviving node"
        )
    machine = replayed_catalog(engine, old, held[CATALOG_GROUP])
    members = machine.roster.members
    level = machine.level
    survivor = members.pop(check.reading.state.identity, None)
    if survivor is None:
        raise ToolError(
            "this node is not listed in its own copy of the cluster membership, so the cluster "
            "cannot be recovered from it; choose another surviving node"
        )
    missing = [group for group in range(1, old.partitions + 1) if group not in held]
    first_space = 1 + max(
        [*engine.spaces(), *(replica.space for replica in check.replicas.values())]
    )
    revision = 0
    ends_us = {}
    partitions = {}
    for group, replica in held.items():
        if group != CATALOG_GROUP:
            rows = Overlay(engine)
            partition = replayed_partition(rows, old, replica)
            revision = max(revision, partition.status().revision)
            ends_us[group] = end_time_us(engine, replica)
            unfinished = partition.unfinished_transactions()
            partitions[group] = PartitionTransactions(replica, rows, unfinished, ends_us[group])
    recreated = {
        group: _empty_replica(
            group,
            check,
            survivor.identity,
            space,
            write_quorum=old.write_quorum,
            stamp=_time_after_pending_deadlines(group, partitions.values()),
        )
        for space, group in enumerate(missing, first_space)
    }
    survivor.learner = False
    survivor.leaving_since = 0
    survivor.supported_level = FEATURE_LEVEL
    others = [member.name for member in members.values()]
    return SurvivorState(
        survivor=survivor,
        others=others,
        level=level,
        held=held,
        recreated=recreated,
        ends_us=ends_us,
        archives=list(machine.archives.by_location.values()),
        transactions=torn_transactions(partitions, missing),
        revision=revision,
        unreadable=unreadable,
    )


def _has_joined(replica: RecoveredReplica) -> bool:
    """Return whether `replica` is a voter or has ever received data from its group."""
    is_voter = replica.replica in newest_configuration(replica).all_voters()
    return is_voter or bool(replica.entries) or replica.log_start[0] > 0


def _time_after_pending_deadlines(
    group: GroupId, partitions: Iterable[PartitionTransactions]
) -> int:
    """Return the log time at which the empty replacement of the lost `group` starts.

    The time is just after the deadlines of the pending transactions whose primary is `group`, or 0.
    """
    # With this time, the new partition treats these transactions as expired. Because it has no
    # record of them, it aborts them when other partitions query their outcome.
    return max(
        (
            info.transaction.not_after + 1
            for partition in partitions
            for info in partition.unfinished
            if info.outcome == PENDING and info.transaction.primary == group
        ),
        default=0,
    )


def _empty_replica(
    group: GroupId,
    check: LogCheck,
    identity: NodeId,
    space: int,
    *,
    write_quorum: int,
    stamp: int,
) -> RecoveredReplica:
    """Return an empty replica that is the only voter of the lost partition `group`.

    Its replica id is one that this node has never used in that group.
    """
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


# --- Records to write ---


def _replacement_records(
    recreated: Mapping[GroupId, RecoveredReplica], check: LogCheck
) -> list[Record]:
    """Return the records that create an empty replica for each lost partition.

    Without these replicas, operations that span all partitions would fail forever.
    """
    records: list[Record] = []
    for group, new in recreated.items():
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
    """Return the records that make the survivor the only member of a new cluster.

    The records store the new cluster id, and append two entries to the log of each group:

    1. A configuration in which the survivor is the only voter.
    2. A command. In a partition, it raises the revision to `revision`. In the catalog, it removes
       the other members and raises the feature level to that of this release.

    `revision` should exceed every revision of the old cluster, so that fencing tokens keep
    increasing. Afterwards, a request for an older revision fails as compacted.
    """
    # This is the index of the catalog's second new entry, which removes the lost nodes. It becomes
    # the version of every new configuration. A leader changes no members while its catalog is older
    # than that version, so the leader cannot add the lost nodes back.
    forget = last_entry(replicas[CATALOG_GROUP]).index + 2
    commands = {
        CATALOG_GROUP: (
            Submission(recover_cluster=RecoverCluster(survivor=survivor, groups=sorted(replicas))),
            Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL)),
        )
    }
    # The revisions on the lost nodes are unknown, so `revision` is normally the Unix time in
    # microseconds. That number grows by a million per second, which is faster than any partition
    # writes in the long run. It therefore exceeds all earlier revisions, even after an earlier
    # recovery.
    skip = (Submission(skip_revisions=SkipRevisions(revision=revision)),)
    # The new cluster id is written atomically with the new configurations.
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
    """Return a copy of `old` with a new cluster id.

    The new id keeps the two clusters apart if the other nodes return and elect their own leader.
    The surviving node rejects the old cluster's peers and clients, and old nodes can rejoin only
    with empty data directories.
    """
    assert cluster_id != old.cluster_id, "the new cluster needs a different id"
    bootstrap = Bootstrap()
    # Keep the lost members in the record. The catalog is built from this record plus the log, so a
    # replica that replays the whole log would otherwise compute a different catalog.
    bootstrap.CopyFrom(old)
    bootstrap.cluster_id = cluster_id
    bootstrap.recovered_from = old.cluster_id
    return bootstrap


def _sole_voter(replica: RecoveredReplica, identity: NodeId, *, version: int) -> Entry:
    """Return a configuration entry that makes `replica` the only voter of its group.

    The entry has a higher term than any that the replica has seen, and goes at the end of the log.
    Committing the entry also commits all earlier ones, which may hold acknowledged writes.

    `version` is the index of the catalog entry that removes the lost nodes.
    """
    end = last_entry(replica)
    before = newest_configuration(replica)
    # `version` may be lower than `before.version`, because this node's catalog may be behind the
    # one that the group's last leader used.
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


# --- Operator warning ---


def warning_text(old: Bootstrap, survivor_state: SurvivorState) -> str:
    """Return the data loss warning that the operator must confirm."""
    own = survivor_state.survivor.name
    other_names = ", ".join(sorted(survivor_state.others)) or "none"
    # This list can be long, so it precedes the paragraphs that must stay visible at the prompt.
    torn = [
        "",
        "THESE TRANSACTIONS MAY BE INCOMPLETE:",
        *(f"  {line}" for line in survivor_state.transactions),
        f"Total: {len(survivor_state.transactions)}. Repair their keys after the recovery.",
    ]
    unreadable = [
        "",
        "UNREADABLE DATA IS LOST:",
        *(f"  {line}" for line in survivor_state.unreadable),
    ]
    archive = "ARCHIVE"
    if old.cluster_id != UNKNOWN_CLUSTER_ID:
        archive += f"/{old.cluster_id.hex()}"
        unreadable.append(
            "To copy it from other nodes, run this command again with --also DIRECTORY for each."
        )
    upgrade = [
        "",
        f"The new cluster has feature level {FEATURE_LEVEL}: older releases cannot be part of it.",
    ]
    return "\n".join(
        [
            f"!!! This creates a NEW cluster on {own}, from only the named directories. !!!",
            "",
            f"old cluster: {old.cluster_id.hex()}",
            f"its other nodes: {other_names}",
            *(torn if survivor_state.transactions else ()),
            "",
            "ACKNOWLEDGED WRITES MAY BE LOST if only the other nodes stored them:",
            *(
                f"  {line}"
                for replica in survivor_state.held.values()
                for line in _loss_lines(replica)
            ),
            *(
                f"  group {group}: EVERYTHING; it has no replica here and is recreated empty"
                for group in survivor_state.recreated
            ),
            *(unreadable if survivor_state.unreadable else ()),
            *end_lines(survivor_state.ends_us),
            *archive_lines(archive, survivor_state.archives),
            *(upgrade if survivor_state.level < FEATURE_LEVEL else ()),
            "",
            f"NEVER START THE OTHER NODES AGAIN with their data ({other_names}): they would "
            "continue",
            "as the old cluster, and clients would write to both. Remove their data directories.",
            "They can rejoin only with empty directories, through 'kvorum member add'.",
            "",
            "Clients that know the old cluster id are rejected until they are restarted.",
            "Do this only if a majority is lost PERMANENTLY, or all nodes have returned to disk",
            "snapshots. If the other nodes still have their current disks, restart them instead.",
        ]
    )


def _loss_lines(replica: RecoveredReplica) -> Iterator[str]:
    last = last_entry(replica)
    yield (
        f"group {replica.group}: every entry after {last.index} (term {last.term}, log time "
        f"{last.stamp} ms), and any earlier entry that a later leader replaced"
    )
    commit = replica.hard_state.commit
    if commit < last.index:
        yield (
            f"group {replica.group}: entries {commit + 1} to {last.index} were not known to be "
            "committed here; they are kept and will be committed"
        )
