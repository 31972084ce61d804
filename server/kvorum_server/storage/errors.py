"""Errors of the data directory, each with a one-line message.

These are not bugs. The node prints the message and stops, unless it is starting and can quarantine
the corrupt data (``data_directory.py``). ``NoSpaceLeft`` is defined in ``disk.py`` instead, because
a running node tolerates a full disk.
"""

import re
from errno import EMFILE, ENFILE, ENOMEM

REMEDY = (
    "nothing was changed; start the node with --join and addresses of other members, or restore a "
    "backup; on the only node, `kvorum-server recover --force-new-cluster` keeps the readable "
    "data; run `kvorum-server verify` for details"
)


CORRUPTION_SIGNS = ("Corruption", "No such file", "no format number")
"""Fragments of the RocksDB and engine messages that indicate corrupt or missing files."""

UNREADABLE = re.compile(
    r"While (pread|reading).*((Input/output|I/O) error|Bad message|Structure needs cleaning)"
)
"""Matches RocksDB's message for a sector that the disk cannot read (EIO), or that the file system
finds corrupt (EBADMSG, EUCLEAN).
"""


def is_resource_shortage(error: Exception) -> bool:
    """Return whether `error` is a lack of descriptors or memory, and so not a fault of a file."""
    return isinstance(error, OSError) and error.errno in (EMFILE, ENFILE, ENOMEM)


class StorageError(Exception):
    """The base class of errors that prevent a node from using its data directory or disk."""


class DirectoryInUse(StorageError):
    def __init__(self, directory: str) -> None:
        super().__init__(
            f"{directory} is in use by another kvorum-server; stop it first, or choose another "
            "--data directory"
        )
        self.directory = directory


class DirectoryUnusable(StorageError):
    def __init__(
        self,
        directory: str,
        reason: str,
        remedy: str = "create it and make it writable for the user that runs kvorum-server",
    ) -> None:
        super().__init__(f"cannot use {directory} as data directory: {reason}; {remedy}")
        self.directory = directory
        self.reason = reason


class DiskTooFull(StorageError):
    """The disk is too full for the node to start."""

    def __init__(self, directory: str, free_bytes: int) -> None:
        super().__init__(
            f"cannot start in {directory}: its disk has {free_bytes} free bytes; free some space, "
            "or raise the file system's quota if there is one"
        )


class IncompleteDirectory(StorageError):
    """The log or the database is missing, or the two belong to different nodes."""

    def __init__(
        self,
        found: str,
        remedy: str = "give this node an empty --data directory and run `kvorum member replace`",
    ) -> None:
        super().__init__(
            f"{found}; check that the correct disk is mounted. Nothing was changed; if the data "
            f"is lost permanently, {remedy}"
        )


class LogNotMovable(StorageError):
    """A corrupt write-ahead log cannot be moved aside because its directory is a mount point."""

    def __init__(self, log: str, place: str) -> None:
        super().__init__(
            f"the write-ahead log in {log} is damaged, and cannot be quarantined because a disk is "
            f"mounted there; move its files to {place}, then start the node"
        )


class DirectoryGone(StorageError):
    """An open directory has disappeared, so further writes would be lost."""

    def __init__(self, directory: str) -> None:
        super().__init__(
            f"{directory} was deleted, moved or mounted over while the node ran; the node stops, "
            "because further writes would be lost"
        )


class CorruptRecord(StorageError):
    """A write-ahead log record cannot be decoded, or contradicts the records before it."""


class NewerFormat(StorageError):
    def __init__(self, file: str, found: int, known: int) -> None:
        super().__init__(
            f"{file} has format {found}, but this release supports formats up to {known}: it was "
            "written by a newer kvorum; upgrade kvorum-server"
        )
        self.file = file
        self.found = found


class WalDamage(StorageError):
    """Durable data in the write-ahead log is missing or corrupt.

    ``offset`` is the position in ``file`` of the first invalid write, or 0 if the whole file is
    missing or invalid.
    """

    def __init__(self, file: str, offset: int, reason: str) -> None:
        self.found = f"{file} at byte {offset}: {reason}"
        """The file, offset and reason, without the remedy."""
        super().__init__(f"write-ahead log damaged: {self.found}; {REMEDY}")
        self.file = file
        self.offset = offset
        self.reason = reason


class DiskFailure(StorageError):
    """I/O on the log failed. The disk's contents are unknown, so the process must stop."""

    def __init__(self, problem: str, reason: str) -> None:
        super().__init__(
            f"{problem}: {reason}; the node stops; check the disk and the permissions of the data "
            "directory, then restart the node"
        )


class EngineDamage(StorageError):
    """An operation of the engine failed. ``is_corruption`` distinguishes the causes."""

    def __init__(self, action: str, directory: str, reason: str) -> None:
        super().__init__(f"cannot {action} the state in {directory}: {reason}; check the disk")
        self.directory = directory
        self.reason = reason

    @property
    def is_corruption(self) -> bool:
        """Whether this error means that stored data is corrupt, unreadable or missing.

        It is False if the data is only inaccessible, for example because the disk is full.
        """
        reason = self.reason.replace(f"{self.directory}/", "")  # the path could match any pattern
        return any(sign in reason for sign in CORRUPTION_SIGNS) or bool(UNREADABLE.search(reason))

    @staticmethod
    def is_message(text: str) -> bool:
        """Return whether `text` is the message of such an error, from this or an older release."""
        return bool(re.match(r"cannot \w+ the state in ", text))


class StateDamaged(StorageError):
    """A group's stored state ends at entry `found`, before its checkpoint at `expected`."""

    def __init__(self, group: int, found: int, expected: int) -> None:
        super().__init__(
            f"the state of group {group} ends at entry {found}, but the log records a checkpoint "
            f"at entry {expected}: files in the state directory are missing or outdated"
        )


class EarlierDamage(StorageError):
    """An earlier run has recorded that the state is corrupt. The message is that record."""


class StateBeyondRepair(StorageError):
    """A group's state is corrupt and cannot be rebuilt. Its log has been truncated, and no other
    voter has a copy.
    """

    def __init__(self, damage: StorageError, group: int) -> None:
        super().__init__(
            f"{damage}; no other voter has the state of group {group}, so it cannot be rebuilt; "
            "nothing was moved; restore a backup into an empty directory, or salvage the readable "
            "keys with `kvorum-server recover --force-new-cluster`"
        )
