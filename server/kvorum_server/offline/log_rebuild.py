"""Derives a log from the state of a node whose log is corrupt or missing, for ``recover``.

Each group's derived log starts at its stored state, and continues with the readable entries that
follow that state without a gap. Corruption of an entry that the state includes thus loses nothing.

The derived log may lack votes and acknowledged entries, so no node must start with it as a member
of the old cluster. It is therefore written only together with the records of the new cluster.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from kvorum_proto.files.staged_file import write_durably
from kvorum_server.offline import ToolError
from kvorum_server.offline.key_names import commands_of, key_names
from kvorum_server.offline.log_check import LogCheck, last_entry
from kvorum_server.offline.log_remains import LogRemains, ReplicaRemains
from kvorum_server.offline.report import Findings
from kvorum_server.offline.stopped_node import checked_log, never_started
from kvorum_server.offline.stored_groups import UNKNOWN_CLUSTER_ID, stored_groups
from kvorum_server.storage.data_directory import (
    ENGINE_FILE,
    LOG_DIRECTORY,
    STATE_DIRECTORY,
    check_owner,
    copy_log_to_quarantine,
    has_database,
    state_owner,
)
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.extent import EXTENT_FILE
from kvorum_server.storage.filedisk import FileDisk, ReadOnlyDisk
from kvorum_server.storage.log_state import LogState
from kvorum_server.storage.lost_state import has_whole_log, stored_meta
from kvorum_server.storage.record import (
    BootstrapRecord,
    EntriesAppended,
    EntrySkipped,
    HardStateChanged,
    Record,
    ReplicaCreated,
    SnapshotInstalled,
    frame_of,
)
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rows import MetaRow
from kvorum_server.storage.segment import (
    PREFIX_BYTES,
    Position,
    encode_prefix,
    encode_write,
    segment_name,
    segment_number,
    start_frames,
)
from kvorum_server.storage.state_files import mirrored
from kvorum_server.types import (
    CATALOG_GROUP,
    Configuration,
    GroupId,
    HardState,
    Member,
    NodeId,
    SnapshotMeta,
)

FREE_BYTES = 1 << 20
"""The unused space at the end of the new segment."""


def usable_log(data: Path, disk: FileDisk | ReadOnlyDisk) -> tuple[LogCheck, RebuiltLog | None]:
    """Return the contents of the log in `disk`, and None if that log is intact.

    Otherwise return the contents of a derived log, and that log. Raise ToolError if too little is
    readable to derive one.
    """
    check = checked_log(disk)
    if check.findings.kept:
        problem = f"the write-ahead log is corrupt ({check.findings.kept[0].line()})"
    elif not check.files:
        if not has_database(data):
            raise never_started(disk)
        problem = "the write-ahead log is missing (check that its disk is mounted)"
    elif _is_behind_state(data, check):
        problem = "the write-ahead log ends before the state"
    else:
        return check, None
    rebuilt = RebuiltLog(data, disk, problem)
    return rebuilt.check, rebuilt


def _is_behind_state(data: Path, check: LogCheck) -> bool:
    if (data / STATE_DIRECTORY / ENGINE_FILE).exists():
        with suppress(EngineDamage), mirrored(data / STATE_DIRECTORY) as engine:
            for replica in check.replicas.values():
                meta = None if replica.state_lost else stored_meta(engine, replica.space)
                if meta is not None and meta.index > last_entry(replica).index:
                    return True
    return False


class RebuiltLog:
    """The derived log of the node in `data`. A salvage may update the replicas of ``check``."""

    def __init__(self, data: Path, disk: FileDisk | ReadOnlyDisk, problem: str) -> None:
        self._data = data
        self._problem = problem
        self._remains = remains = LogRemains()
        remains.read(disk)
        if remains.identity:
            check_owner(data, remains.identity)
        identity = remains.identity or state_owner(data)
        stored = stored_groups(data, remains)
        if stored.bootstrap is None or not identity:
            raise ToolError(
                f"{problem}, and the state does not identify the node and its cluster; nothing was "
                "changed; use another node or restore a backup"
            )
        self._has_default_settings = stored.bootstrap.cluster_id == UNKNOWN_CLUSTER_ID
        bootstrap = stored.bootstrap.SerializeToString(deterministic=True)
        self.check = LogCheck(Findings(), [])
        self.check.reading.state = LogState(identity, boot=1, bootstrap=bootstrap)
        self._records: list[Record] = [BootstrapRecord(bootstrap)]
        used_spaces = [*stored.spaces.values(), *(one.space for one in remains.replicas.values())]
        first_free = 1 + max(used_spaces, default=0)
        for free_space, group in enumerate(sorted({*stored.metas, *remains.replicas}), first_free):
            replica = _derived_replica(
                group,
                remains.replicas.get(group) or ReplicaRemains(replica=1),
                stored.metas.get(group, MetaRow()),
                stored.spaces.get(group, free_space),
                identity,
                write_quorum=0 if group == CATALOG_GROUP else stored.bootstrap.write_quorum,
            )
            if last_entry(replica).index:
                self.check.replicas[group] = replica
                self._records += _records_of(replica)

    def losses(self) -> Iterator[str]:
        """Yield one line for each part of the log that the replicas of ``check`` may lack."""
        yield f"{self._problem}, so each group may lack writes after its last entry"
        for group, remains in sorted(self._remains.replicas.items()):
            replica = self.check.replicas.get(group)
            kept = 0 if replica is None else last_entry(replica).index
            last = max(remains.last_index, remains.hard_state.commit)
            if last <= kept:
                continue
            line = f"group {group}: entries {kept + 1} to {last}"
            unused = (entry for entry, _ in remains.found if entry.index > kept)
            if group == CATALOG_GROUP:
                line += ", which may have changed members, users, passwords or revoked certificates"
            elif keys := key_names(commands_of(unused)):
                line += f", of which the readable ones name the keys {keys}"
            yield line
        if self._has_default_settings:
            yield (
                "the cluster's id (shown as zeros), consensus protocol and initial limits, so the "
                "new cluster uses the defaults"
            )

    def install(self, disk: FileDisk, records: Sequence[Record]) -> None:
        """Replace the files in `disk` with the derived log and `records`, and keep a copy."""
        state = LogState(self.check.reading.state.identity, boot=1)
        old = [name for name in disk.names() if segment_number(name) is not None]
        # The files are replaced one by one, because the directory may be a mount point. Skipping a
        # number keeps the log corrupt until the last old file is deleted, so no node can start
        # after a crash here, and the recovery can be repeated.
        number = max(filter(None, map(segment_number, old)), default=-1) + 2
        content = _segment(number, state, [*self._records, *records])
        if old:
            copy_log_to_quarantine(self._data, self._problem)
        write_durably(self._data / LOG_DIRECTORY / segment_name(number), content)
        for name in disk.names():
            if name in old or name == EXTENT_FILE:
                disk.remove(name)
        disk.sync_directory()


def _derived_replica(
    group: GroupId,
    remains: ReplicaRemains,
    meta: MetaRow,
    space: int,
    identity: NodeId,
    *,
    write_quorum: int,
) -> RecoveredReplica:
    """Return a replica whose log starts at `meta`, and which is the only voter at that index."""
    entries = remains.entries_after(meta)
    own = remains.replica
    alone = Configuration.initial((identity,), write_quorum=write_quorum)
    term = max(remains.hard_state.term, entries[-1].term if entries else meta.term)
    commit = meta.index + max(0, min(remains.hard_state.commit - meta.index, len(entries)))
    return RecoveredReplica(
        group=group,
        replica=own,
        space=space,
        hard_state=HardState(term, commit=commit),
        log_start=(meta.index, meta.term),
        log_start_stamp=meta.stamp,
        configuration=replace(
            alone, voters=(own,), members=(Member(own, identity),), next_replica=own + 1
        ),
        entries=entries,
        checkpoint_index=meta.index,
        skipped={index: mark for index, mark in remains.skipped.items() if index > meta.index},
        state_lost=remains.state_lost and space == remains.space,
    )


def _records_of(replica: RecoveredReplica) -> Iterator[Record]:
    place = replica.group, replica.replica
    yield ReplicaCreated(*place, replica.space, replica.configuration)
    yield HardStateChanged(*place, replica.hard_state)
    if not has_whole_log(replica):
        start = SnapshotMeta(*replica.log_start, replica.log_start_stamp, replica.configuration)
        yield SnapshotInstalled(*place, replica.space, start)
    if replica.entries:
        yield EntriesAppended(*place, tuple(replica.entries))
    for index, checksum in replica.skipped.items():
        yield EntrySkipped(*place, index, checksum)


def _segment(number: int, state: LogState, records: Sequence[Record]) -> bytes:
    """Return a segment that starts with `state`, and contains `records`."""
    # The last write is empty. It claims that the records are durable, so that their corruption is
    # not mistaken for a torn tail.
    writes = [start_frames(0, state), [frame_of(record) for record in records], []]
    for record in records:
        reason = state.contradiction(record)
        assert reason is None, reason
        state.apply(record)
    body = b""
    for frames in writes:
        position = Position(number, PREFIX_BYTES + len(body))
        body += encode_write(position, position, frames)
    body += bytes(FREE_BYTES)
    return encode_prefix(number, PREFIX_BYTES + len(body)) + body
