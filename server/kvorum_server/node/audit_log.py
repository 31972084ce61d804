"""Writes the audit log: one JSON line per action, with its user, address and outcome.

To rotate the log, rename its file; the next line creates a new one. A background thread does the
writing, so a slow disk does not block requests. Lines that do not fit in its queue are dropped, and
a later line reports how many.
"""

import json
import os
import queue
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from kvorum_proto.user_files import private_opener
from kvorum_server.storage.errors import StorageError

WAITING_MAX = 10_000
"""The capacity of the write queue, in lines."""


class AuditLog:
    """Writes audit records to a file from a background thread. The callback ``failed`` is called
    with the reason when writes start to fail.
    """

    def __init__(self, path: Path, node: str, failed: Callable[[str], object]) -> None:
        """Open the audit log file `path` and start the writer thread. Raise StorageError if the
        file is not writable.
        """
        self._path = path
        self._node = node
        self._failed = failed
        self._lines: queue.Queue[str | None] = queue.Queue(WAITING_MAX)
        self.lost = 0
        """Lines dropped since startup because the queue was full or a write failed."""
        self._reported_lost = 0
        self._file: IO[str] | None = None
        self._has_failed = False
        try:
            self._file = self._open_file()
        except OSError as error:
            raise StorageError(f"cannot write the audit log {path}: {error.strerror}") from None
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def write(
        self,
        *,
        user: str,
        address: str,
        act: str,
        about: object,
        outcome: str,
        reason: str = "",
        via: str = "",
    ) -> None:
        """Queue one record for the audit log file. `via` is the address of the node that forwarded
        the audited request, if any.
        """
        if self.lost > self._reported_lost and not self._lines.full():
            self._put(act="lost", about={"lines": self.lost - self._reported_lost}, outcome="lost")
            self._reported_lost = self.lost
        self._put(
            user=user,
            address=address,
            via=via,
            act=act,
            about=about,
            outcome=outcome,
            reason=reason,
        )

    def _put(self, **fields: object) -> None:
        at = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        known = {name: value for name, value in fields.items() if value not in ("", {})}
        line = json.dumps({"at": at, "node": self._node, **known}, ensure_ascii=False)
        try:
            self._lines.put_nowait(line)
        except queue.Full:
            self.lost += 1

    def close(self) -> None:
        """Write the queued audit records to the file, and stop the writer thread."""
        self._lines.put(None)
        self._thread.join()

    # --- Writer thread ---

    def _run(self) -> None:
        while (line := self._lines.get()) is not None:
            try:
                file = self._current()
                file.write(line + "\n")
                if self._lines.empty():
                    file.flush()
                self._has_failed = False
            except OSError as error:
                self.lost += 1
                if not self._has_failed:
                    self._has_failed = True
                    self._failed(f"cannot write {self._path}: {error.strerror}")
        if self._file is not None:
            self._file.close()

    def _current(self) -> IO[str]:
        """Return the open log file, reopening it if it was renamed or removed."""
        if self._file is not None and not _is_at(self._file, self._path):
            self._file.close()
            self._file = None
        if self._file is None:
            self._file = self._open_file()
        return self._file

    def _open_file(self) -> IO[str]:
        return open(
            self._path, "a", encoding="utf-8", errors="backslashreplace", opener=private_opener
        )


def _is_at(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
