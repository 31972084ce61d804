"""The parts of a data directory, and how they are set aside when the log is damaged.

::

    DATA/log            the write-ahead log, with the lock of the directory
    DATA/state          the engine, and identity.txt, which says whose rows these are
    DATA/quarantine-1   a log that was damaged, its state, and damage.txt, which says what was found
    DATA/quarantine-state-1     a state that was damaged while its log was intact, with damage.txt
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import (
    DirectoryGone,
    DirectoryUnusable,
    LogStays,
    NoRoom,
    PartMissing,
    StorageError,
    WalDamage,
)
from kvorum_server.storage.extent import EXTENT_FILE
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.segment import segment_number
from kvorum_server.storage.wal import Recovered, WriteAheadLog
from kvorum_server.types import NodeId

LOG_DIRECTORY = "log"
STATE_DIRECTORY = "state"
DAMAGE_FILE = "damage.txt"
IDENTITY_FILE = "identity.txt"
ENGINE_FILE = "CURRENT"
"""Whatever else a directory of RocksDB holds, this is in it."""
DISK_FILE = "lost+found"
"""What a disk has that is empty."""

_OWNER = re.compile(r"[0-9a-f]{16}")
_QUARANTINE = re.compile(r"quarantine-([1-9][0-9]{0,8})")


@dataclass(frozen=True, slots=True)
class OpenLog:
    """The log of a node that starts. ``damage`` and ``place``: what was set aside just now, and
    where it is.
    """

    disk: FileDisk
    log: WriteAheadLog
    recovered: Recovered
    damage: WalDamage | None = None
    place: Path | None = None

    def close(self) -> None:
        """Gives the directory back."""
        self.log.close()
        self.disk.close()


def open_log(
    data: Path, *, segment_bytes: int, new_identity: Callable[[], int], may_join: bool
) -> OpenLog:
    """Opens the log of a data directory; one that is damaged is set aside for a new one.

    Unless the node ``may_join``, knows others to join, that is: then a damaged log stays where it
    is and WalDamage is raised, because a new node alone could only found an empty cluster. Raises
    NoRoom and every other StorageError.
    """
    with _usable(data):
        _check_log_is_there(data)
    _make_private(data)
    disk = FileDisk(data / LOG_DIRECTORY)
    try:
        return OpenLog(disk, *_opened(disk, segment_bytes, new_identity))
    except WalDamage as damage:
        if not may_join:
            disk.close()
            raise
        found = damage
    except BaseException:
        disk.close()
        raise
    return _begin_anew(disk, data, found, segment_bytes, new_identity)


def replace_log(
    opened: OpenLog,
    data: Path,
    damage: WalDamage,
    *,
    segment_bytes: int,
    new_identity: Callable[[], int],
) -> OpenLog:
    """Sets an open log aside for a new one: what is wrong with it has shown after it was opened.

    A node whose log has lost something that it had promised must not come back as its old self: it
    may have forgotten a vote or an entry that it acknowledged. So what it has is moved away, never
    deleted. Then the directory is that of a new node, under a new identity, that holds nothing.
    """
    opened.log.close()
    return _begin_anew(opened.disk, data, damage, segment_bytes, new_identity)


def _begin_anew(
    disk: FileDisk,
    data: Path,
    found: WalDamage,
    segment_bytes: int,
    new_identity: Callable[[], int],
) -> OpenLog:
    # The lock is held until everything has moved, so no other process can begin in between.
    try:
        place = quarantine(data, found)
    except OSError as error:
        raise DirectoryUnusable(str(data), error.strerror or str(error)) from error
    finally:
        disk.close()
    disk = FileDisk(data / LOG_DIRECTORY)
    try:
        return OpenLog(disk, *_opened(disk, segment_bytes, new_identity), found, place)
    except BaseException:
        disk.close()
        raise


def _make_private(data: Path) -> None:
    """Remove group and world access from directories that an operator or an older release made."""
    for path in (data / LOG_DIRECTORY, data / STATE_DIRECTORY, *data.glob("quarantine-*")):
        with contextlib.suppress(OSError):  # missing, or a mount point of another owner
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & 0o077:
                path.chmod(mode & ~0o077)


def _check_log_is_there(data: Path) -> None:
    """Raises PartMissing when there is a state and no log.

    A log is made before the first state, and moves away after it: so a state without a log means
    that the log is on a disk that is not mounted, and the directory is no new one.
    """
    log, state = data / LOG_DIRECTORY, data / STATE_DIRECTORY
    if (state / ENGINE_FILE).exists() and not (log.is_dir() and any(map(_is_log, log.iterdir()))):
        raise PartMissing(f"{state} holds the state of a node, but {log} has no write-ahead log")


@contextlib.contextmanager
def _usable(directory: Path) -> Iterator[None]:
    """What the operating system refuses is a DirectoryUnusable."""
    try:
        yield
    except OSError as error:
        raise DirectoryUnusable(str(directory), error.strerror or str(error)) from error


def _is_log(path: Path) -> bool:
    return path.name == EXTENT_FILE or segment_number(path.name) is not None


def check_owner(data: Path, identity: NodeId) -> None:
    """Raises PartMissing when the state belongs to another node than the log."""
    state = data / STATE_DIRECTORY
    owner = _owner(state / IDENTITY_FILE)
    if owner not in ("", f"{identity:016x}"):
        raise PartMissing(
            f"{state} is the state of node {owner}, but {data / LOG_DIRECTORY} is the log of "
            f"{identity:016x}"
        )


def _owner(note: Path) -> str:
    """Empty when it is not known: there is no state yet, release 0.1.0 has made it, or the note was
    not durable when the power failed.
    """
    try:
        text = note.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
    return text if _OWNER.fullmatch(text) else ""


def check_state_is_there(data: Path) -> None:
    """For a log that has a state. Raises PartMissing when its directory is there, and empty.

    An empty one is the place of a disk, too. If all nodes began with new states there, each would
    wait for the others to have the old one, and drop that as superfluous when its disk is back. A
    node itself never leaves an empty one. Who has lost a state removes the directory.
    """
    state = data / STATE_DIRECTORY
    with _usable(state):
        is_empty = state.is_dir() and all(path.name == DISK_FILE for path in state.iterdir())
    if is_empty:
        raise PartMissing(
            f"{data / LOG_DIRECTORY} is the log of a node, but {state} is empty",
            f"`echo lost > {state / DAMAGE_FILE}` lets the node get it from the others",
        )


def make_state_directory(data: Path, identity: NodeId) -> None:
    """Makes the directory of a new state; a crash leaves none, or one that is not empty.

    It is made with ``identity.txt`` in it, under another name.
    """
    state = data / STATE_DIRECTORY
    if state.exists() or state.is_symlink():
        return
    staging = data / f"{STATE_DIRECTORY}.new"
    with _usable(state):
        staging.mkdir(parents=True, exist_ok=True)
        _write_owner(staging / IDENTITY_FILE, identity)
        os.rename(staging, state)
        _sync(data)


def _write_owner(note: Path, identity: NodeId) -> None:
    """A full disk can do without."""
    with contextlib.suppress(OSError):
        note.write_text(f"{identity:016x}\n", encoding="utf-8")


def note_owner(data: Path, identity: NodeId) -> None:
    """Writes beside the state whose it is, unless that is known."""
    note = data / STATE_DIRECTORY / IDENTITY_FILE
    if not _owner(note):
        _write_owner(note, identity)


class Anchors:
    """Whether the directories that a node has opened are still those of their names."""

    def __init__(self, data: Path) -> None:
        self._places = {
            path: _inode(path) for path in (data / LOG_DIRECTORY, data / STATE_DIRECTORY)
        }

    def check(self) -> None:
        """Raises DirectoryGone."""
        for path, inode in self._places.items():
            if _inode(path) != inode:
                raise DirectoryGone(str(path))


def _inode(path: Path) -> tuple[int, int]:
    try:
        found = path.stat()
    except FileNotFoundError:
        return 0, 0
    return found.st_dev, found.st_ino


def _opened(
    disk: FileDisk, segment_bytes: int, new_identity: Callable[[], int]
) -> tuple[WriteAheadLog, Recovered]:
    try:
        return WriteAheadLog.open(disk, segment_bytes=segment_bytes, new_identity=new_identity)
    except NoSpaceLeft:
        raise NoRoom(str(disk.path), disk.free_bytes()) from None


def must_join(data: Path, recovered: Recovered) -> bool:
    """Whether a node may only join a running cluster: it belonged to one, and knows nothing of it
    any more.

    Three nodes that were damaged together would otherwise found an empty cluster in the place of
    their own. The quarantine of a log is the memory of that, so it may be removed when the node has
    joined a cluster again, and not before.
    """
    return recovered.bootstrap is None and bool(quarantines(data))


def quarantines(data: Path) -> list[Path]:
    """What was set aside in a data directory, oldest first."""
    if not data.is_dir():
        return []
    numbered = [(_QUARANTINE.fullmatch(path.name), path) for path in data.iterdir()]
    found = [(int(match[1]), path) for match, path in numbered if match and path.is_dir()]
    return [path for _, path in sorted(found)]


def quarantine(data: Path, damage: WalDamage) -> Path:
    """Moves log and state away; where they are now. The log must be closed; its lock may be held.

    Goes on with what an earlier call began and a crash interrupted. Raises OSError.

    The log moves last. Until it has moved, the next start finds the same damage and goes on with
    the same quarantine, which is the newest one and has no log yet; afterwards the quarantine is
    complete. So a crash leaves no state without its log, and never a new log beside an old state.
    """
    place = _place(data)
    place.mkdir(exist_ok=True)
    _sync(data)
    note = place / DAMAGE_FILE
    note.write_text(f"{damage.found}\n", encoding="utf-8")
    with note.open("rb") as file:
        os.fsync(file.fileno())
    for part in (STATE_DIRECTORY, LOG_DIRECTORY):
        if (data / part).exists():
            _move(data, part, place)
    assert (place / LOG_DIRECTORY).exists(), "the damaged log is in quarantine"
    return place


def _move(data: Path, part: str, place: Path) -> None:
    """A disk of its own cannot be moved. The files of a state then move into a directory there; a
    log must not go in parts, for what a crash leaves of it might pass for a whole one.
    """
    try:
        os.rename(data / part, place / part)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        if part == LOG_DIRECTORY:
            raise LogStays(str(data / part), str(place / part)) from error
        _move_files(data / part, data / part / place.name)
    _sync(place)
    _sync(data)


def note_damage(data: Path, damage: StorageError) -> None:
    """Leaves a note in the state directory: the next start must not trust it. Raises OSError.

    A running node that meets rotten rows does so, and stops.
    """
    note = data / STATE_DIRECTORY / DAMAGE_FILE
    note.write_text(f"{damage}\n", encoding="utf-8")
    with note.open("rb") as file:
        os.fsync(file.fileno())
    _sync(note.parent)


def noted_damage(data: Path) -> str:
    """What an earlier run found wrong with the state; empty when it found nothing."""
    note = data / STATE_DIRECTORY / DAMAGE_FILE
    with _usable(note.parent):
        return note.read_text("utf-8", errors="replace").strip() if note.exists() else ""


def quarantine_state(data: Path, damage: StorageError) -> Path:
    """Moves the state away, with a note; where it is now. It must be closed. Raises OSError.

    A disk of its own cannot be moved: there the files move into a directory beside the new ones.

    The node stays who it is and gets another state from its peers (``node/state_opening.py``).
    """
    note_damage(data, damage)
    state = data / STATE_DIRECTORY
    number = 1
    while any((parent / _state_place(number)).exists() for parent in (data, state)):
        number += 1
    try:
        os.rename(state, data / _state_place(number))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return _move_files(state, state / _state_place(number))
    _sync(data)
    return data / _state_place(number)


def _state_place(number: int) -> str:
    return f"quarantine-{STATE_DIRECTORY}-{number}"


def _move_files(state: Path, place: Path) -> Path:
    """The note of the damage moves last: after a crash the next start goes on."""
    place.mkdir(exist_ok=True)
    files = [path for path in state.iterdir() if path.is_file()]
    for path in sorted(files, key=lambda path: path.name == DAMAGE_FILE):
        if path.name == DAMAGE_FILE:
            _sync(place)
            _sync(state)
        os.rename(path, place / path.name)
    _sync(place)
    _sync(state)
    return place


def _place(data: Path) -> Path:
    """The quarantine that is not complete yet, or a new one."""
    held = quarantines(data)
    if not held:
        return data / "quarantine-1"
    newest = held[-1]
    if not (newest / LOG_DIRECTORY).exists():
        return newest
    return data / f"quarantine-{int(newest.name.partition('-')[2]) + 1}"


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
