"""The storage of an archive, and its implementation for a directory."""

import errno
import io
import os
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from kvorum._archive.errors import ArchiveError, ArchiveIOError
from kvorum_proto.files.durability import make_durably, sync_directory
from kvorum_proto.files.staged_file import staged_file

EXCLUSIVE_BYTES_MAX = 4 << 20
"""The largest object that every store creates only if its name is free.

A larger object needs a unique name, because a multipart upload to S3 is not conditional.
"""

_CORRUPTION_ERRORS = ("EIO", "EBADMSG", "EUCLEAN")
"""The read errors of a bad sector or a corrupt file. Not every platform has all of them."""


class StoreFailed(ArchiveIOError):
    """The store is unreachable or has rejected a request."""

    def __init__(self, location: str, reason: object) -> None:
        super().__init__(f"cannot access {location}: {reason}")


class StoreFull(StoreFailed):
    def __init__(self, location: str) -> None:
        super().__init__(location, "it is full; add space or shorten --keep")


class Damaged(ArchiveError):
    """An object is missing, corrupt or not the expected one."""


class Store(Protocol):
    """Named objects. The methods block, are thread-safe, and raise `StoreFailed`."""

    location: str

    def names(self, folder: str) -> list[str]:
        """List the objects and folders that are directly in `folder`."""
        ...

    def objects(self, folder: str) -> list[str]:
        """Like `names`, for a large `folder` without subfolders."""
        ...

    def exists(self, name: str) -> bool: ...

    def open(self, name: str) -> AbstractContextManager[BinaryIO]:
        """Open an object for sequential reading. Raise `Damaged` if it is missing."""
        ...

    def create(self, name: str, file: BinaryIO) -> bool:
        """Store the whole `file` atomically and durably. Return False if the name is taken.

        See `EXCLUSIVE_BYTES_MAX` for large files.
        """
        ...

    def delete(self, name: str) -> None:
        """Delete the object if it exists."""
        ...


class _ObjectFile(io.FileIO):
    """Translates read errors, so that they cannot be mistaken for those of a temporary file."""

    def readinto(self, buffer: Any) -> int:
        try:
            return super().readinto(buffer)
        except OSError as error:
            is_corrupt = errno.errorcode.get(error.errno or 0) in _CORRUPTION_ERRORS
            # A disconnected disk reports EIO too, but its objects are not damaged.
            if is_corrupt and os.path.exists(self.name):
                raise Damaged(f"{self.name} is unreadable: {error.strerror}") from None
            raise StoreFailed(str(self.name), error.strerror or error) from None


class DirectoryStore:
    """A `Store` on a file system with hard links. Unlike a rename, a link never overwrites."""

    def __init__(self, root: Path, *, create: bool = False) -> None:
        self.location = str(root)
        self._root = root
        if create:
            with self._errors():
                make_durably(root, 0o700)

    def names(self, folder: str) -> list[str]:
        with self._errors():
            self._root.stat()  # an unmounted disk must not look like an empty folder
            with suppress(FileNotFoundError):
                return os.listdir(self._root / folder)
        return []

    def objects(self, folder: str) -> list[str]:
        return self.names(folder)

    def exists(self, name: str) -> bool:
        with self._errors():
            is_found = (self._root / name).exists()
            self._root.stat()  # the objects of an unmounted disk are not lost
            return is_found

    def open(self, name: str) -> BinaryIO:
        with self._errors():
            try:
                return io.BufferedReader(_ObjectFile(self._root / name))
            except FileNotFoundError:
                self._root.stat()  # as in `exists`
                raise Damaged(f"{self.location}/{name} is missing") from None

    def create(self, name: str, file: BinaryIO) -> bool:
        file.seek(0)
        with self._errors():
            # The root is not created again: its disk may have been unmounted.
            for folder in reversed(Path(name).parents[:-1]):
                with suppress(FileExistsError):
                    (self._root / folder).mkdir(0o700)
                    sync_directory(self._root / folder.parent)
            try:
                with staged_file(self._root / name, self._root, os.link) as opened:
                    shutil.copyfileobj(file, opened)
            except FileExistsError:
                return False
        return True

    def delete(self, name: str) -> None:
        with self._errors():
            (self._root / name).unlink(missing_ok=True)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise StoreFull(self.location) from None
            raise StoreFailed(self.location, error.strerror or error) from None
