"""The file that marks the data directory of a node whose restored cluster does not exist yet."""

from pathlib import Path

from google.protobuf.message import DecodeError

from kvorum_proto.files.durability import sync_directory
from kvorum_proto.files.staged_file import write_durably
from kvorum_proto.peer_pb2 import PendingRestore
from kvorum_server.storage.errors import DirectoryUnusable

FILE = "restore.pb"


def read_pending(data: Path) -> PendingRestore | None:
    """Return the pending restore in `data`, if any. Raise DirectoryUnusable."""
    try:
        return PendingRestore.FromString((data / FILE).read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise DirectoryUnusable(str(data), error.strerror or str(error)) from error
    except DecodeError as error:
        reason = f"{FILE} is corrupt; delete it, and repeat the restore or the reset"
        raise DirectoryUnusable(str(data), reason) from error


def write_pending(data: Path, pending: PendingRestore) -> None:
    write_durably(data / FILE, pending.SerializeToString())


def delete_pending(data: Path) -> None:
    (data / FILE).unlink()
    sync_directory(data)
