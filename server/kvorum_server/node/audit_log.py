"""The audit log: who did what, from where, and what came of it; one line of JSON each.

It has a file of its own. Whoever rotates it renames the file, and the next line begins a new one. A
thread writes, so that a slow disk holds up nobody; what does not fit into its queue is lost, and a
line says how much.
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
"""Lines that may wait for the disk."""


class AuditLog:
    """Written from its beginning to ``close``. ``failed`` hears once why it cannot be."""

    def __init__(self, path: Path, node: str, failed: Callable[[str], object]) -> None:
        """Raises StorageError when the file cannot be written."""
        self._path = path
        self._node = node
        self._failed = failed
        self._lines: queue.Queue[str | None] = queue.Queue(WAITING_MAX)
        self.lost = 0
        """Lines since the start for which there was no room, or no disk."""
        self._told_lost = 0
        self._file: IO[str] | None = None
        self._has_failed = False
        try:
            self._file = self._opened()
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
        """Queue a line. `via` is the address of the node that forwarded the request, if any."""
        if self.lost > self._told_lost and not self._lines.full():
            self._put(act="lost", about={"lines": self.lost - self._told_lost}, outcome="lost")
            self._told_lost = self.lost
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
        """Writes what waits, and ends."""
        self._lines.put(None)
        self._thread.join()

    # --- In the thread ---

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
        """The file of this name: another one when somebody has renamed or removed the old one."""
        if self._file is not None and not _is_at(self._file, self._path):
            self._file.close()
            self._file = None
        if self._file is None:
            self._file = self._opened()
        return self._file

    def _opened(self) -> IO[str]:
        return open(
            self._path, "a", encoding="utf-8", errors="backslashreplace", opener=private_opener
        )


def _is_at(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
