"""Opens a node's RocksDB database, and replaces the database if it is corrupt but the write-ahead
log is intact.

The database is derived from the log, so a node that loses the database keeps its identity, log and
vote. The node quarantines the corrupt database and starts with an empty one.

Each group whose log is still complete is rebuilt by replaying that log. The other groups get their
data from peers (see ``storage/lost_state.py``). Meanwhile their replicas on this node are
rebuilding, and the node's status shows an alarm.

The database is corrupt if its files or rows cannot be read, if rows contradict each other, or if it
lacks changes that the log records as flushed. A full disk or a permission error is not corruption.
A running node that detects corruption writes a marker file and stops. A read error may be
transient, so in that case the next start reads the whole database and keeps it if it is intact. A
database whose errors recur is replaced without that check, if peers can rebuild it.

A group cannot be rebuilt if its log was compacted and it has no other voter. In that case the
database is not replaced, and the error asks the operator to restore a backup or to salvage the
readable rows (see ``offline/salvage.py``).
"""

import contextlib
import random
import secrets
from collections.abc import Callable
from pathlib import Path

from kvorum_server.config.options import Config
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.storage.data_directory import (
    STATE_DIRECTORY,
    UNCONFIRMED_FILE,
    OpenLog,
    check_owner,
    check_state_not_empty,
    dismiss_corruption,
    lost_spaces,
    make_state_directory,
    mark_state_corrupt,
    open_log,
    quarantine_state,
    record_owner,
    recorded_corruption,
    replace_log,
    state_quarantines,
)
from kvorum_server.storage.errors import (
    DirectoryUnusable,
    DiskTooFull,
    EarlierDamage,
    EngineDamage,
    StateBeyondRepair,
    StateDamaged,
    StorageError,
    WalDamage,
)
from kvorum_server.storage.lost_state import (
    awaiting_snapshot,
    irreplaceable,
    is_readable,
    spaces_without_state,
    take_back,
    without_states,
)
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import DamagedRows, MetaRow
from kvorum_server.storage.state_files import (
    mirrored,
    mirrored_with_repairs,
    repair,
    undo_interrupted_creation,
)

DamageFound = Callable[[StorageError, Path | None], None]
"""Receives an error of the state and its quarantine directory, or None if the state was kept."""


def is_state_damage(error: Exception) -> bool:
    """Return whether `error` means that the RocksDB state is corrupt while the log is intact."""
    if isinstance(error, EngineDamage):
        return error.is_corruption
    return isinstance(error, StateDamaged | DamagedRows | EarlierDamage)


def open_directory(
    config: Config, *, may_join: bool, found: DamageFound
) -> tuple[OpenLog, RocksEngine, ReplicaManager]:
    """Open a node's log and state, and load its replicas. Raise StorageError on failure.

    `may_join` means that the node knows other nodes through which it can rejoin the cluster. In
    that case, a corrupt log is set aside and the node starts without data.
    """
    opened = open_log(
        config.data,
        segment_bytes=config.segment_bytes,
        new_identity=_new_identity,
        may_join=may_join,
    )
    try:
        return opened, *_open_with_reserve(config, opened, found)
    except WalDamage as damage:
        if not may_join:
            opened.close()
            raise
        log_damage = damage
    except BaseException:
        opened.close()
        raise
    opened = replace_log(
        opened,
        config.data,
        log_damage,
        segment_bytes=config.segment_bytes,
        new_identity=_new_identity,
    )
    try:
        return opened, *open_state(config, opened.recovered, found)
    except BaseException:
        opened.close()
        raise


def _open_with_reserve(
    config: Config, opened: OpenLog, found: DamageFound
) -> tuple[RocksEngine, ReplicaManager]:
    """Open the state. If the disk is full, delete one of the log's spare segments and retry."""
    try:
        return open_state(config, opened.recovered, found)
    except DiskTooFull:
        if not opened.log.release_spare():
            raise
    return open_state(config, opened.recovered, found)


def _new_identity() -> int:
    return secrets.randbits(64) or 1  # 0 means "no node"


def open_state(
    config: Config, recovered: Recovered, found: DamageFound
) -> tuple[RocksEngine, ReplicaManager]:
    """Open the state and load the replicas. Replace a corrupt state if it can be rebuilt.

    Raise WalDamage if the state has applied entries that the log lacks, and another StorageError if
    the state cannot be opened.
    """
    check_owner(config.data, recovered.identity)
    if any(not replica.state_lost for replica in recovered.replicas.values()):
        check_state_not_empty(config.data)
    try:
        return _open_unless_marked(config, recovered)
    except StorageError as error:
        if not is_state_damage(error):
            raise
        damage = error
    state = config.data / STATE_DIRECTORY
    group = irreplaceable(recovered.replicas)
    # UNCONFIRMED_FILE shows that an earlier error was dismissed because the state proved intact. If
    # errors recur, new files from the peers are the better remedy.
    is_recurring = group is None and (state / UNCONFIRMED_FILE).exists()
    try:
        if not is_recurring and _is_intact(config.data, recovered, damage):
            repair(state, config.data)
            dismiss_corruption(state)
            found(damage, None)
        elif group is not None:
            raise StateBeyondRepair(damage, group) from damage
        else:
            lost = spaces_without_state(recovered.replicas)
            found(damage, quarantine_state(config.data, damage, lost))
            return _open(config, without_states(recovered), quarantines=[])
    except OSError as error:
        raise DirectoryUnusable(str(config.data), error.strerror or str(error)) from error
    return _open_unless_marked(config, recovered)


def _open_unless_marked(config: Config, recovered: Recovered) -> tuple[RocksEngine, ReplicaManager]:
    if noted := recorded_corruption(config.data / STATE_DIRECTORY):
        raise EarlierDamage(noted)
    # A group that still waits for a snapshot may get its rows back from a quarantined state, but
    # only if that state had a read error. Rows that contradict each other are readable, but wrong.
    quarantines = [
        quarantine
        for quarantine in state_quarantines(config.data)
        if EngineDamage.is_message(recorded_corruption(quarantine))
    ]
    return _open(config, recovered, quarantines)


def _is_intact(data: Path, recovered: Recovered, damage: StorageError) -> bool:
    """Return whether `damage` was a failed read, and the state now proves complete and readable."""
    if not EngineDamage.is_message(str(damage)):
        return False
    try:
        with mirrored_with_repairs(data / STATE_DIRECTORY, data) as engine:
            _check_checkpoints(engine, recovered)
            return all(is_readable(engine, space) for space in engine.spaces())
    except EngineDamage, DamagedRows, StateDamaged:
        return False


def _check_checkpoints(engine: RocksEngine, recovered: Recovered) -> None:
    """Raise StateDamaged if `engine` lacks changes that the log records as flushed."""
    for replica in recovered.replicas.values():
        if replica.state_lost:
            continue
        row = engine.get(MetaRow.key(replica.space))
        applied = 0 if row is None else MetaRow.decode(replica.space, row).index
        if applied < replica.checkpoint_index:
            raise StateDamaged(replica.group, applied, replica.checkpoint_index)


def record_corruption(config: Config, error: StorageError) -> None:
    if is_state_damage(error):
        # If the marker cannot be written either, the original error is the one to report.
        with contextlib.suppress(OSError):
            mark_state_corrupt(config.data, error)


def _open(
    config: Config, recovered: Recovered, quarantines: list[Path]
) -> tuple[RocksEngine, ReplicaManager]:
    state = config.data / STATE_DIRECTORY
    make_state_directory(config.data, recovered.identity)
    with contextlib.suppress(OSError):  # the engine reports an unusable directory
        undo_interrupted_creation(state)
    if any(state.glob("*.sst")):
        # RocksDB accepts a MANIFEST that has lost its last records. Except in read-only mode,
        # RocksDB then deletes the tables that those records listed, which may be the last copy.
        with contextlib.closing(RocksEngine(state, config, read_only=True)) as stored:
            _check_checkpoints(stored, recovered)
    engine = RocksEngine(state, config)
    record_owner(config.data, recovered.identity)
    try:
        for quarantine in quarantines:
            if awaiting_snapshot(recovered):
                with (
                    contextlib.suppress(EngineDamage, OSError),
                    mirrored(quarantine, config.data) as old,
                ):
                    recovered = take_back(old, engine, recovered, lost_spaces(quarantine))
        manager = ReplicaManager(
            config=config, engine=engine, recovered=recovered, randomness=random.SystemRandom()
        )
    except StorageError:
        with contextlib.suppress(EngineDamage):  # the first error is the one to report
            engine.close()
        raise
    return engine, manager
