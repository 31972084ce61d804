"""Stores in the data directory the times of the backups that this node has served."""

import json
from pathlib import Path

from kvorum_server.node.backup_times import BackupTimes
from kvorum_server.types import GroupId

BACKUPS_FILE = "backups.json"


class LastBackups(BackupTimes):
    """Backup times that survive a restart. They are informational, so I/O errors are ignored."""

    def __init__(self, data: Path) -> None:
        super().__init__()
        self._path = data / BACKUPS_FILE
        try:
            known = json.loads(self._path.read_text("utf-8"))
            self.of = {int(group): float(moment) for group, moment in known.items()}
        except OSError, ValueError, AttributeError, TypeError:
            return

    def note(self, group: GroupId, moment: float) -> None:
        super().note(group, moment)
        fresh = self._path.with_suffix(".new")
        try:
            fresh.write_text(json.dumps(self.of), "utf-8")
            fresh.replace(self._path)
        except OSError:
            return
