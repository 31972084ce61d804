"""Writes the audit log: one JSON line per action, with its user, address and outcome.

To rotate the log, rename its file; the next line creates a new one. A background thread does the
writing, so a slow disk does not block requests. Lines that do not fit in the queue are dropped, and
a later line reports how many.
"""

import contextlib
import json
import os
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from kvorum_proto.files.user_files import STANDARD_STREAM, private_opener
from kvorum_server.storage.errors import StorageError

WAITING_MAX = 32 << 20
"""The capacity of the write queue, in characters."""

TEXT_BYTES_MAX, ITEMS_MAX = 512, 10
"""The line of a rejected request has its strings truncated to ``TEXT_BYTES_MAX`` bytes of JSON, and
its lists to ``ITEMS_MAX`` items.
"""


class AuditLog:
    """Appends to the file `path`, or to standard output if that is ``-``. `failed` receives the
    reason when writes start to fail.
    """

    def __init__(self, path: Path, node: str, failed: Callable[[str], object]) -> None:
        """Open the file and start the writer thread. Raise StorageError on failure."""
        self._path = path
        self._node = node
        self._failed = failed
        self._changed = threading.Condition()
        self._lines: list[str] = []
        self._waiting = 0
        """The characters in ``_lines``."""
        self._is_closed = False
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
        """Queue one record. `act` names the action, and `about` holds its details, such as a key.
        `via` is the address of the node that forwarded the request.
        """
        fields = {"user": user, "address": address, "via": via, "act": act, "about": about}
        fields |= {"outcome": outcome, "reason": reason}
        # Any client can cause a rejection, even without credentials. Truncate the fields, so that
        # such a client cannot write lines of any size.
        if outcome == "refused":
            fields = {name: _clipped(value) for name, value in fields.items()}
        line = self._line(**fields)
        with self._changed:
            if self._waiting >= WAITING_MAX:
                self.lost += 1
            else:
                self._lines.append(line)
                self._waiting += len(line)
                self._changed.notify()

    def _line(self, **fields: object) -> str:
        at = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        known = {name: value for name, value in fields.items() if value not in ("", {})}
        return json.dumps({"at": at, "node": self._node, **known}, ensure_ascii=False) + "\n"

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._thread.join()

    # --- Writer thread ---

    def _run(self) -> None:
        while True:
            # Write all queued lines together: each system call must wait for the GIL afterwards.
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._is_closed)
                lines, self._lines = self._lines, []
                self._waiting = 0
                lost = self.lost - self._reported_lost
            if not lines:
                break
            self._append(lines, lost)
        self._close_file()

    def _append(self, lines: list[str], lost: int) -> None:
        report = self._line(act="lost", about={"lines": lost}, outcome="lost") if lost else ""
        try:
            file = self._current()
            file.write("".join(lines) + report)
            file.flush()
        except OSError as error:
            self._close_file()  # discards the buffered lines, which count as lost
            with self._changed:
                self.lost += len(lines)
            if not self._has_failed:
                self._has_failed = True
                self._failed(f"cannot write {self._path}: {error.strerror}")
        else:
            self._reported_lost += lost
            self._has_failed = False

    def _close_file(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    def _current(self) -> IO[str]:
        """Return the open log file, reopening it if it was renamed or removed."""
        is_named = self._path != STANDARD_STREAM
        if self._file is not None and is_named and not _is_at(self._file, self._path):
            self._close_file()
        if self._file is None:
            self._file = self._open_file()
        return self._file

    def _open_file(self) -> IO[str]:
        # Duplicate standard output, so that closing the file leaves it open.
        target = os.dup(1) if self._path == STANDARD_STREAM else self._path
        return open(target, "a", encoding="utf-8", errors="backslashreplace", opener=private_opener)


def _clipped(value: object) -> object:
    """Return `value` with its long strings and lists truncated, each ending in "..."."""
    if isinstance(value, dict):
        return {name: _clipped(field) for name, field in value.items()}
    if isinstance(value, list):
        items = [_clipped(item) for item in value[:ITEMS_MAX]]
        if len(value) > ITEMS_MAX:
            items.append("...")
        return items
    if not isinstance(value, str):
        return value
    text = value[:TEXT_BYTES_MAX]
    # JSON escapes can make a string several times longer.
    while len(json.dumps(text)) > TEXT_BYTES_MAX:
        text = text[: len(text) * 3 // 4]
    return value if text == value else text + "..."


def _is_at(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
