"""Assembles a node's state from databases that are partly unreadable, for ``recover``.

A group's rows come from the most advanced copy, in a current or quarantined database of this node
or of another one (a *donor*). Replicas have equal rows at equal log indexes, so the other copies
are brought to that index in memory. If a copy is intact, it is used whole. Otherwise the copies
fill each other's *holes*, which are unreadable key ranges. A group whose log was never compacted is
replayed instead. The result is built in a temporary database, and nothing else changes until
``Salvage.install``.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.cluster_limits import LIMITS_ROW
from kvorum_server.config.options import Config
from kvorum_server.offline import ToolError
from kvorum_server.offline.holes import Hole, moved, readable_rows
from kvorum_server.offline.key_names import commands_of, key_names
from kvorum_server.offline.key_rebuild import rebuild_keys, rebuild_ttls
from kvorum_server.offline.log_check import LogCheck, last_entry, newest_configuration
from kvorum_server.offline.log_rebuild import usable_log
from kvorum_server.offline.newest_log import newest_directory, recency
from kvorum_server.offline.partial_state import PartialState, Row, touches
from kvorum_server.offline.queue_repair import repair_queues
from kvorum_server.offline.replay import rows_at
from kvorum_server.offline.report import Findings
from kvorum_server.offline.row_check import RowCheck
from kvorum_server.offline.stopped_node import check_log_directory
from kvorum_server.offline.stored_groups import UNKNOWN_CLUSTER_ID
from kvorum_server.storage.data_directory import (
    LOG_DIRECTORY,
    STATE_DIRECTORY,
    has_log,
    lost_spaces,
    make_state_directory,
    quarantine_state,
    quarantines,
    recorded_corruption,
    state_quarantines,
)
from kvorum_server.storage.engine import SPACE_BYTES, Engine, RowSource, space_prefix
from kvorum_server.storage.errors import EarlierDamage, EngineDamage
from kvorum_server.storage.filedisk import ReadOnlyDisk
from kvorum_server.storage.lost_state import (
    has_whole_log,
    is_in_log,
    is_readable,
    rows_of,
    spaces_without_state,
    store_rows,
    stored_meta,
)
from kvorum_server.storage.record import (
    EntriesAppended,
    EntrySkipped,
    HardStateChanged,
    Record,
    ReplicaCreated,
    SnapshotInstalled,
    StateLost,
    StateRebuilt,
)
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import FREEZE, HIDDEN, RENEWED, SWEEP, DamagedRows, MetaRow, Table
from kvorum_server.storage.state_files import mirrored_with_repairs, mirrored_without
from kvorum_server.types import CATALOG_GROUP, GroupId, HardState, SnapshotMeta

REMEDY = (
    "nothing was changed; name other nodes' directories with --also, choose another surviving "
    "node, or restore a backup; run `kvorum-server verify` for details"
)

_STAGING_DIRECTORY = "salvage.tmp"
_REPLACED = "`kvorum-server recover` has replaced this state"

_UNEVEN_TABLES = (Table.META, Table.HISTORY, Table.EVENT, Table.VALUE)
"""The tables that differ between replicas, because each deletes compacted rows at its own pace."""


@dataclass(frozen=True, slots=True)
class _Copy:
    """One stored state of a group, and the group's log on the same node."""

    engine: Engine
    replica: RecoveredReplica
    meta: MetaRow
    contradiction: str
    """The database's recorded error, which implies that even readable rows may be wrong. Empty if
    no error is recorded, or only an engine failure or an earlier salvage.
    """


class _Rows(NamedTuple):
    """The rows of a copy at some log index, with any sweep completed."""

    source: RowSource
    space: int


@contextmanager
def salvaged(
    data: Path, check: LogCheck, bootstrap: Bootstrap, donors: Sequence[Path]
) -> Iterator[Salvage]:
    """Assemble the states of the stopped node in `data`, whose log is `check`.

    The replicas of `check` then describe the salvaged states. Raise ToolError if a donor is
    unusable or has another history, or if no valid state results for one of the node's own
    replicas.
    """
    with ExitStack() as stack:
        unopened: list[str] = []
        copies = _copies_in(data, check, stack, unopened)
        checks = {data: check}
        for donor in dict.fromkeys(path.resolve() for path in donors):
            if donor == data.resolve():
                continue  # already locked and read
            for directory, log in _donor_logs(donor, bootstrap, stack).items():
                copies += _copies_in(directory, log, stack, unopened)
                checks[directory] = log
        logs_by_group = _logs_by_group(checks)
        staging = data / _STAGING_DIRECTORY
        if staging.exists():  # left by a killed salvage, because `data` is locked
            shutil.rmtree(staging)
        staging.mkdir(mode=0o700)
        stack.callback(shutil.rmtree, staging)
        engine = stack.enter_context(closing(RocksEngine(staging, Config())))
        salvage = Salvage(data, check, bootstrap, engine, unopened)
        for group, logs in logs_by_group.items():
            group_logs = list(logs.values())
            newest = _with_earlier_entries(logs[newest_directory(logs)], group_logs)
            group_copies = [
                replace(copy, replica=_with_earlier_entries(copy.replica, group_logs))
                for copy in copies
                if copy.replica.group == group
            ]
            if group in check.replicas:
                salvage.add(check.replicas[group], newest, group_copies)
            else:
                salvage.add_from_donors(newest, group_copies)
        if salvage.losses:
            salvage.losses += unopened
        yield salvage


def _donor_logs(donor: Path, bootstrap: Bootstrap, stack: ExitStack) -> dict[Path, LogCheck]:
    """Lock `donor`, and return its current and quarantined logs of the cluster, by data directory.

    Raise ToolError if it has none.
    """
    if bootstrap.cluster_id == UNKNOWN_CLUSTER_ID:
        raise ToolError(
            f"cannot use --also {donor}, because --data has lost the id of its cluster; omit "
            f"--also, or use {donor} as --data"
        )
    check_log_directory(donor)
    logs = {}
    problem = "it belongs to no cluster"
    for directory in (donor, *filter(has_log, quarantines(donor))):
        disk = stack.enter_context(closing(ReadOnlyDisk(directory / LOG_DIRECTORY)))
        try:
            log, _ = usable_log(directory, disk)
        except ToolError as error:
            problem = str(error)
            continue
        cluster_id = Bootstrap.FromString(log.reading.state.bootstrap or b"").cluster_id
        if cluster_id == bootstrap.cluster_id:
            logs[directory] = log
        elif cluster_id == UNKNOWN_CLUSTER_ID:
            problem = "it has lost the id of its cluster"
        elif cluster_id:
            problem = "it belongs to another cluster than --data"
    if not logs:
        raise ToolError(f"cannot use --also {donor}, so omit it: {problem}")
    return logs


def _logs_by_group(checks: dict[Path, LogCheck]) -> dict[GroupId, dict[Path, RecoveredReplica]]:
    logs: dict[GroupId, dict[Path, RecoveredReplica]] = {}
    for directory, check in checks.items():
        for group, replica in check.replicas.items():
            logs.setdefault(group, {})[directory] = replica
    return dict(sorted(logs.items()))


def _with_earlier_entries(log: RecoveredReplica, logs: list[RecoveredReplica]) -> RecoveredReplica:
    """Return `log` with the compacted entries that the other `logs` of its group still have."""
    for other in sorted(logs, key=lambda other: other.log_start, reverse=True):
        count = log.log_start[0] - other.log_start[0]
        if not 0 < count <= len(other.entries):
            continue
        last = other.entries[count - 1]
        if (last.term, last.stamp) == (log.log_start[1], log.log_start_stamp):
            log = replace(
                log,
                log_start=other.log_start,
                log_start_stamp=other.log_start_stamp,
                configuration=other.configuration,
                entries=other.entries[:count] + log.entries,
                skipped={**other.skipped, **log.skipped},
            )
    return log


def _copies_in(data: Path, check: LogCheck, stack: ExitStack, unopened: list[str]) -> list[_Copy]:
    """Open the current and the quarantined databases of a node, and return their states.

    Append a message to `unopened` for each database that does not open.
    """
    copies = []
    for directory in (data / STATE_DIRECTORY, *state_quarantines(data)):
        if not directory.is_dir():
            continue
        try:
            engine = stack.enter_context(mirrored_with_repairs(directory, is_salvage=True))
        except EngineDamage as damage:
            # The error names a temporary directory, which means nothing to the operator.
            reason = damage.reason.replace(damage.directory, str(directory))
            unopened.append(f"{directory} does not open: {reason}")
            continue
        # Skip the states that were recorded as lost. Their rows may still exist, but be wrong.
        is_current = directory.name == STATE_DIRECTORY
        lost = spaces_without_state(check.replicas) if is_current else lost_spaces(directory)
        error = recorded_corruption(directory)
        contradiction = "" if EngineDamage.is_message(error) or error == _REPLACED else error
        mirrors: dict[frozenset[int], Engine] = {frozenset(): engine}
        for replica in check.replicas.values():
            meta = None if replica.space in lost else stored_meta(engine, replica.space)
            if meta is None or not is_in_log(meta, replica):
                continue
            omitted = _obstructing_tables(engine, replica.space)
            if omitted not in mirrors:
                with suppress(EngineDamage):
                    mirrors[omitted] = stack.enter_context(mirrored_without(directory, omitted))
            copies.append(_Copy(mirrors.get(omitted, engine), replica, meta, contradiction))
    return copies


def _obstructing_tables(engine: RocksEngine, space: int) -> frozenset[int]:
    """Return the tables that have no rows of `space`, but may be the reason that its scans fail.

    A scan opens every table in RocksDB's level 0, and reads the first block of each later one.
    """
    try:
        next(engine.scan(space_prefix(space), space_prefix(space + 1)), None)
    except EngineDamage:
        return engine.recent_tables_outside(space)
    return frozenset()


class Salvage:
    """The salvaged states of one node, in the temporary database ``engine``."""

    def __init__(
        self, data: Path, check: LogCheck, bootstrap: Bootstrap, engine: Engine, unopened: list[str]
    ) -> None:
        self.engine = engine
        self.losses: list[str] = []
        """One line for each part of the data that no copy could supply, followed by one for each
        database that does not open. Empty if nothing is lost.
        """
        self._unopened = unopened
        self._data = data
        self._check = check
        self._bootstrap = bootstrap
        self._records: list[Record] = []
        self._own_replicas = list(check.replicas.values())
        self._lost_spaces = spaces_without_state(check.replicas)
        self._scratch_space = 1 + max(
            (replica.space for replica in check.replicas.values()), default=0
        )

    def add(self, replica: RecoveredReplica, newest: RecoveredReplica, copies: list[_Copy]) -> None:
        """Assemble the state of `replica` from `copies`, and continue it with the log `newest`.

        Raise ToolError if no valid state results.
        """
        is_replayed = has_whole_log(replica) and has_whole_log(newest)
        if is_replayed:
            meta, is_whole = None, True
        else:
            meta, is_whole = self._assemble(replica, newest, copies)
        rebuilt = self._adopt(replica, meta)
        if recency(newest) > recency(rebuilt):
            rebuilt = self._extend(rebuilt, meta, newest)
        if not is_whole:
            self._report_replayed_keys(rebuilt)
        findings = Findings()
        RowCheck(self.engine, rebuilt, findings).run(lambda _: None)
        if findings.kept:
            raise ToolError(f"the state cannot be salvaged: {findings.kept[0].message}; {REMEDY}")
        self._check.replicas[replica.group] = rebuilt

    def add_from_donors(self, newest: RecoveredReplica, copies: list[_Copy]) -> None:
        """Like ``add``, for a group of which this node has no replica. If no valid state results,
        report the group as lost.
        """
        group = newest.group
        if not last_entry(newest).index:
            return  # the donors have no data of the group either
        # The id must be new, because the configurations in the log assign the old ids to other
        # nodes.
        retired = self._check.reading.state.retired.get(group, 0)
        empty = replace(
            newest,
            replica=max(newest_configuration(newest).next_replica, retired + 1),
            space=self._scratch_space,
            hard_state=HardState(),
            log_start=(0, 0),
            log_start_stamp=0,
            entries=[],
            checkpoint_index=0,
        )
        self._scratch_space += 1
        place = group, empty.replica
        first_record = len(self._records)
        self._records.append(ReplicaCreated(*place, empty.space, empty.configuration))
        self._records.append(StateLost(*place))  # StateRebuilt is valid only after this record
        try:
            self.add(empty, newest, copies)
        except ToolError:
            del self._records[first_record:]
            self.losses.append(f"group {group}: all keys, because no directory has a usable state")

    def _adopt(self, replica: RecoveredReplica, meta: MetaRow | None) -> RecoveredReplica:
        """Return `replica` with the state that `meta` describes, or with an empty one."""
        place = replica.group, replica.replica
        index = meta.index if meta else 0
        rebuilt = replace(replica, checkpoint_index=index, state_lost=False)
        if meta is None or is_in_log(meta, replica):
            self._records.append(StateRebuilt(*place, replica.space, index))
            return rebuilt
        # A donor's state with entries that this log lacks counts as a snapshot.
        hard_state = replace(replica.hard_state, commit=max(index, replica.hard_state.commit))
        if hard_state.term < meta.term:
            hard_state = HardState(meta.term, commit=hard_state.commit)
        snapshot = SnapshotMeta(index, meta.term, meta.stamp, newest_configuration(replica))
        self._records.append(HardStateChanged(*place, hard_state))
        self._records.append(SnapshotInstalled(*place, replica.space, snapshot))
        return replace(
            rebuilt,
            hard_state=hard_state,
            log_start=(index, meta.term),
            log_start_stamp=meta.stamp,
            configuration=snapshot.configuration,
            entries=[],
        )

    def _extend(
        self, replica: RecoveredReplica, meta: MetaRow | None, newest: RecoveredReplica
    ) -> RecoveredReplica:
        """Return `replica` with the entries of `newest` in place of its unapplied ones."""
        index = replica.checkpoint_index
        if meta is not None and not is_in_log(meta, newest):
            self.losses.append(f"group {replica.group}: entries after {index} in other directories")
            return replica
        place = replica.group, replica.replica
        entries = newest.entries[index - newest.log_start[0] :]
        hard_state = replica.hard_state
        if hard_state.term < entries[-1].term:
            hard_state = HardState(entries[-1].term, commit=hard_state.commit)
        self._records.append(HardStateChanged(*place, hard_state))
        self._records.append(EntriesAppended(*place, tuple(entries)))
        skipped = {at: checksum for at, checksum in newest.skipped.items() if at > index}
        self._records += [EntrySkipped(*place, *mark) for mark in skipped.items()]
        applied = replica.entries[: index - replica.log_start[0]]
        return replace(
            replica,
            hard_state=hard_state,
            entries=applied + entries,
            skipped={**replica.skipped, **skipped},
        )

    def _report_replayed_keys(self, replica: RecoveredReplica) -> None:
        """Add to ``losses`` the keys of the commands that will be applied to an incomplete state.

        The log stores commands, not their results. A command that needs a lost row or the discarded
        history can have a different result than in the old cluster. That shifts all later
        revisions, so later commands that compare the revisions of other keys can fail too.
        """
        unapplied = replica.entries[replica.checkpoint_index - replica.log_start[0] :]
        if shown := key_names(commands_of(unapplied)):
            self.losses.append(f"group {replica.group}: possibly the latest writes to {shown}")

    def install(self, append: Callable[[Sequence[Record]], None]) -> list[Record]:
        """Move the states into the node's database, and return the records that activate them.

        `append` adds records to the node's log. Until the returned records are written, the salvage
        can be repeated from the quarantined database.
        """
        replicas = self._check.replicas.values()
        state = self._data / STATE_DIRECTORY
        if state.is_dir() and any(state.iterdir()):
            reason = recorded_corruption(state) or _REPLACED
            quarantine_state(self._data, EarlierDamage(reason), self._lost_spaces)
        # This must follow the quarantine. A starting node deletes the rows of lost states from its
        # current database, so in the other order, a crash here could destroy the only copy.
        if self._own_replicas:
            append([StateLost(own.group, own.replica) for own in self._own_replicas])
        make_state_directory(self._data, self._check.reading.state.identity)
        with closing(RocksEngine(state, Config())) as engine:
            for replica in replicas:
                store_rows(engine, replica.space, rows_of(self.engine, replica.space))
        return list(self._records)

    def _assemble(
        self, replica: RecoveredReplica, newest: RecoveredReplica, copies: list[_Copy]
    ) -> tuple[MetaRow, bool]:
        """Store the best state of `replica` that `copies` allow.

        Return the state's ``MetaRow``, and whether the state has all its rows and its history.
        """
        # A copy that the log of `replica` cannot continue is installed as a snapshot, which must be
        # newer than the checkpoint.
        usable = [
            copy
            for copy in copies
            if is_in_log(copy.meta, replica) or copy.meta.index > replica.checkpoint_index
        ]
        if not usable:
            problem = f"the state of group {replica.group} is lost on this node"
            raise ToolError("; ".join([problem, *self._unopened, REMEDY]))
        latest = max(usable, key=lambda copy: (not copy.contradiction, copy.meta.index))
        try:
            assembled = self._assemble_at(latest, replica, newest, copies)
        except ToolError:
            if len(usable) == 1:
                raise
            # A copy that cannot reach the index of `latest` may be usable at its own index.
            return self._assemble(replica, newest, [copy for copy in copies if copy is not latest])
        if latest.contradiction:
            self.losses.append(
                f"group {replica.group}: possibly any data, because its only copy is in a database "
                f"that had the error {latest.contradiction!r}"
            )
        return assembled

    def _assemble_at(
        self,
        latest: _Copy,
        replica: RecoveredReplica,
        newest: RecoveredReplica,
        copies: list[_Copy],
    ) -> tuple[MetaRow, bool]:
        """Like ``_assemble``, but merge `copies` at the index of `latest`."""
        group = replica.group
        space = replica.space
        copies = [copy for copy in copies if copy is latest or not copy.contradiction]
        base, *peers = self._rows_at(latest, copies)
        merge = _Merge(base, peers)
        store_rows(self.engine, space, merge.rows())
        holes = [moved(hole, base.space, space) for hole in merge.holes]
        if group == CATALOG_GROUP:
            if holes:
                raise ToolError(f"part of the cluster's members and users is unreadable; {REMEDY}")
            return latest.meta, True
        if touches(holes, space, Table.META):
            self._complete_meta(group, base, space)
        stored = [(copy.engine, copy.replica.space) for copy in copies]
        holes = rebuild_keys(self.engine, space, holes, stored)
        # A table that differs between replicas may be inconsistent if it mixes two copies.
        is_mixed = any(touches(merge.base_holes, base.space, table) for table in _UNEVEN_TABLES)
        if not holes and not is_mixed:
            return latest.meta, True
        if touches(holes, space, Table.TTL):
            rebuild_ttls(self.engine, space)
        self._complete_values([base, *peers], copies, space, holes)
        if is_in_log(latest.meta, newest):
            self._replay_rest(space, newest, copies)
        self._make_consistent(group, space, holes)
        meta = stored_meta(self.engine, space) or latest.meta
        repair_queues(self.engine, space, meta.revision)
        return meta, False

    def _rows_at(self, latest: _Copy, copies: list[_Copy]) -> list[_Rows]:
        """Return the rows of each copy that can reach the index of `latest`, the best first. If one
        is completely readable, return only that one.
        """
        found: list[_Rows] = []
        for copy in [latest, *(copy for copy in copies if copy is not latest)]:
            with suppress(EngineDamage, DamagedRows):  # an entry needs an unreadable row
                if rows := self._advanced(copy, latest):
                    if is_readable(*rows):
                        return [rows]
                    found.append(rows)
        if not found:
            raise ToolError(
                f"the settings of group {latest.replica.group} are unreadable, or an unfinished "
                f"large delete needs unreadable rows; {REMEDY}"
            )
        return found

    def _advanced(self, copy: _Copy, latest: _Copy) -> _Rows | None:
        """Return the rows of `copy` at the index of `latest`, or None if no log leads there."""
        space = copy.replica.space
        index = latest.meta.index
        if copy.meta.index == index and copy.engine.get(MetaRow.key(space) + SWEEP) is None:
            return _Rows(copy.engine, space)
        for log in (copy.replica, latest.replica):
            if (
                copy.meta.index <= index
                and is_in_log(copy.meta, log)
                and is_in_log(latest.meta, log)
            ):
                replica = replace(log, space=space)
                return _Rows(rows_at(copy.engine, self._bootstrap, replica, index), space)
        return None

    def _complete_meta(self, group: GroupId, base: _Rows, space: int) -> None:
        """Copy the rows of ``Table.META`` with point reads. Unlike a scan, such a read skips a
        corrupt file that does not contain the row.
        """
        for suffix in (b"", FREEZE, HIDDEN, LIMITS_ROW, RENEWED):
            try:
                row = base.source.get(MetaRow.key(base.space) + suffix)
            except EngineDamage:
                raise ToolError(f"the settings of group {group} are unreadable; {REMEDY}") from None
            self.engine.write({MetaRow.key(space) + suffix: row})

    def _complete_values(
        self, advanced: list[_Rows], copies: list[_Copy], space: int, holes: list[Hole]
    ) -> None:
        """Copy the missing large values with point reads, as in ``_complete_meta``."""
        stored = [_Rows(copy.engine, copy.replica.space) for copy in copies]
        for key in PartialState(self.engine, space, holes).missing_values():
            # A row of the value table never changes, so a copy at any index can supply it.
            sources = advanced + stored if key[SPACE_BYTES] == Table.VALUE else advanced
            for rows in sources:
                try:
                    row = rows.source.get(space_prefix(rows.space) + key[SPACE_BYTES:])
                except EngineDamage:
                    continue
                if row is not None:
                    self.engine.write({key: row})
                    break

    def _replay_rest(self, space: int, log: RecoveredReplica, copies: list[_Copy]) -> None:
        """Advance `space` to the end of `log`, if a copy can read every row that the entries need.

        The entries then have their original outcomes, which may depend on the history.
        """
        for copy in copies:
            if not is_in_log(copy.meta, log):
                continue
            replica = replace(log, space=copy.replica.space)
            try:
                rows = rows_at(copy.engine, self._bootstrap, replica, last_entry(log).index)
            except EngineDamage, DamagedRows:
                continue
            prefix = space_prefix(space)
            self.engine.write({prefix + key[SPACE_BYTES:]: row for key, row in rows.changes()})
            return

    def _make_consistent(self, group: GroupId, space: int, holes: list[Hole]) -> None:
        state = PartialState(self.engine, space, holes)
        # `store_rows` first empties its target, and `state` reads `space`, so copy twice.
        store_rows(self.engine, self._scratch_space, state.consistent_rows())
        store_rows(self.engine, space, rows_of(self.engine, self._scratch_space))
        self.engine.drop(self._scratch_space)
        self.losses += [f"group {group}: {loss}" for loss in state.losses]


class _Merge:
    """The rows of `base`, with its holes filled from `peers`."""

    def __init__(self, base: _Rows, peers: list[_Rows]) -> None:
        self._base = base
        self._peers = peers
        self.base_holes: list[Hole] = []
        self.holes: list[Hole] = []
        """The parts of ``base_holes`` that no peer can read. Both use the space of `base`."""

    def rows(self) -> Iterator[Row]:
        """Yield the rows. ``base_holes`` and ``holes`` are complete after the last one."""
        space = self._base.space
        yield from readable_rows(
            self._base.source, space_prefix(space), space_prefix(space + 1), self.base_holes
        )
        self.holes = self.base_holes
        for peer, peer_space in self._peers:
            remaining: list[Hole] = []
            for hole in self.holes:
                yield from readable_rows(peer, *moved(hole, space, peer_space), remaining)
            self.holes = [moved(hole, peer_space, space) for hole in remaining]
