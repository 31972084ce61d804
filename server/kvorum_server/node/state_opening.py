"""Opening the state of a node, and what becomes of one that is damaged while the log is intact.

Rows are only a copy of what the log says, so a node that has lost them is still itself: it keeps
its identity, its log and its vote. The old directory is moved into quarantine, never deleted; the
node begins with an empty one, makes again what its own log still tells from the beginning, and gets
the rest from its peers (``lost_state.py``). While that lasts it acknowledges and votes, but neither
leads nor serves, and ``status`` has an alarm.

Three things count as damage: files that the engine cannot open or rows it cannot read, rows that
contradict each other, and a state that ends before a checkpoint that was durable. A disk that is
full or refuses access is none. What a running node finds, it notes beside the state before it
stops, so that the next start knows.

Where no other voter exists, nothing is moved and the node says so: only a backup helps.
"""

import contextlib
import random
import secrets
from collections.abc import Callable
from pathlib import Path

from kvorum_server.config import Config
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.storage.data_directory import (
    STATE_DIRECTORY,
    OpenLog,
    check_owner,
    check_state_is_there,
    make_state_directory,
    note_damage,
    note_owner,
    noted_damage,
    open_log,
    quarantine_state,
    replace_log,
)
from kvorum_server.storage.errors import (
    DirectoryUnusable,
    EngineDamage,
    NoRoom,
    StateBeyondRepair,
    StateDamaged,
    StorageError,
    WalDamage,
)
from kvorum_server.storage.lost_state import irreplaceable, without_states
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import DamagedRows


def is_state_damage(error: Exception) -> bool:
    """Whether an error says that the rows cannot be trusted, and nothing else."""
    if isinstance(error, EngineDamage):
        return error.is_rot
    return isinstance(error, StateDamaged | DamagedRows)


def open_directory(
    config: Config, *, may_join: bool, moved: Callable[[StorageError, Path], None]
) -> tuple[OpenLog, RocksEngine, ReplicaManager]:
    """The log of a data directory, the engine, and a Host on both; see ``open_log`` for
    ``may_join`` and ``open_state`` for ``moved``. Raises StorageError.
    """
    opened = open_log(
        config.data,
        segment_bytes=config.segment_bytes,
        new_identity=_new_identity,
        may_join=may_join,
    )
    try:
        return opened, *_open_with_reserve(config, opened, moved)
    except WalDamage as damage:
        if not may_join:
            opened.close()
            raise
        found = damage
    except BaseException:
        opened.close()
        raise
    opened = replace_log(
        opened,
        config.data,
        found,
        segment_bytes=config.segment_bytes,
        new_identity=_new_identity,
    )
    try:
        return opened, *open_state(config, opened.recovered, moved)
    except BaseException:
        opened.close()
        raise


def _open_with_reserve(
    config: Config, opened: OpenLog, moved: Callable[[StorageError, Path], None]
) -> tuple[RocksEngine, ReplicaManager]:
    """The engine writes some files when it opens: on a full disk in place of a spare segment."""
    try:
        return open_state(config, opened.recovered, moved)
    except NoRoom:
        if not opened.log.give_up_spare():
            raise
    return open_state(config, opened.recovered, moved)


def _new_identity() -> int:
    return secrets.randbits(64) or 1


def open_state(
    config: Config, recovered: Recovered, moved: Callable[[StorageError, Path], None]
) -> tuple[RocksEngine, ReplicaManager]:
    """The engine of a data directory and a Host on it; on an empty one if the state is damaged.

    ``moved`` is told what was wrong and where the damaged state is now. Raises WalDamage when it is
    the log that the state shows to be damaged, another StorageError when neither can be opened.
    """
    check_owner(config.data, recovered.identity)
    if any(not replica.state_lost for replica in recovered.replicas.values()):
        check_state_is_there(config.data)
    try:
        noted = noted_damage(config.data)
        if noted:
            directory = str(config.data / STATE_DIRECTORY)
            raise EngineDamage("use", directory, f"it was found damaged: {noted}")
        return _open(config, recovered)
    except StorageError as damage:
        if not is_state_damage(damage):
            raise
        group = irreplaceable(recovered.replicas)
        if group is not None:
            raise StateBeyondRepair(damage, group) from damage
        try:
            place = quarantine_state(config.data, damage)
        except OSError as error:
            raise DirectoryUnusable(str(config.data), error.strerror or str(error)) from error
        moved(damage, place)
    return _open(config, without_states(recovered))


def leave_note(config: Config, error: StorageError) -> None:
    """A node stops over an error: if its state is damaged, the next start has to know."""
    if is_state_damage(error):
        # A disk that takes no note either is not made better by another error.
        with contextlib.suppress(OSError):
            note_damage(config.data, error)


def _open(config: Config, recovered: Recovered) -> tuple[RocksEngine, ReplicaManager]:
    make_state_directory(config.data, recovered.identity)
    engine = RocksEngine(config.data / STATE_DIRECTORY, config)
    note_owner(config.data, recovered.identity)
    try:
        manager = ReplicaManager(
            config=config, engine=engine, recovered=recovered, randomness=random.SystemRandom()
        )
    except StorageError:
        engine.close()
        raise
    return engine, manager
