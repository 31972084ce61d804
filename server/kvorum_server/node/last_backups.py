"""The time of each partition's last backup, for the status and the metrics.

The node that serves a backup stores the time in a file. From feature level 5 on, it also sends the
time to the catalog (the metadata group), so that every node knows it.
"""

import json
from pathlib import Path

from kvorum_proto.command_pb2 import RecordBackup
from kvorum_proto.levels import BACKUP_TIMES_LEVEL
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.types import GroupId

BACKUPS_FILE = "backups.json"

FUTURE_SECONDS_MAX = 3600
"""The maximum number of seconds by which the recorded time of a backup may be ahead of this node's
clock.

A later time must come from a wrong clock and is ignored. Otherwise the last backup would still look
recent after backups had stopped.
"""

CORRECTION_SECONDS = 60
"""The seconds after a backup during which this node may overwrite a wrong backup time (one far in
the future) in the cluster's metadata.

Without this limit, two nodes with different clocks could overwrite each other's times forever.
"""


class LastBackups:
    """The Unix time of the last complete backup of each group taken from this node.

    The times are stored in a file in the data directory. They are informational, so read and write
    errors are ignored.
    """

    def __init__(self, data: Path) -> None:
        self._path = data / BACKUPS_FILE
        self.of: dict[GroupId, float] = {}
        try:
            known = json.loads(self._path.read_text("utf-8"))
            self.of = {int(group): float(moment) for group, moment in known.items()}
        except (OSError, ValueError, AttributeError, TypeError):
            return

    def note(self, group: GroupId, moment: float) -> None:
        """Record that a backup of the Raft group `group` finished at the Unix time `moment`."""
        self.of[group] = moment
        fresh = self._path.with_suffix(".new")
        try:
            fresh.write_text(json.dumps(self.of), "utf-8")
            fresh.replace(self._path)
        except OSError:
            return

    def latest(self, group: GroupId, catalog: CatalogMachine | None, now: float) -> float:
        """Return the Unix time of the most recent backup of `group`, or 0 if none is known.

        The result is the later of two times: the one that this node has stored, and the one in
        `catalog` (the cluster's shared metadata). A time that is more than ``FUTURE_SECONDS_MAX``
        after `now` is ignored.
        """
        recorded = 0.0 if catalog is None else catalog.backups.get(group, 0.0)
        times = (self.of.get(group, 0.0), recorded)
        return max((at for at in times if _is_plausible(at, now)), default=0.0)

    def unrecorded(self, catalog: CatalogMachine | None, now: float) -> list[RecordBackup]:
        """Return commands that store this node's latest backup time for each Raft group in the
        cluster's metadata.

        `catalog` is the current metadata, and is only read. Times that it already contains are left
        out.
        """
        if catalog is None or catalog.level < BACKUP_TIMES_LEVEL:
            return []
        commands = []
        for group, at in self.of.items():
            if group not in catalog.roster.placements or not _is_plausible(at, now):
                continue
            recorded = catalog.backups.get(group, 0.0)
            if at > recorded:
                commands.append(RecordBackup(group=group, at=at))
            elif not _is_plausible(recorded, now) and now - at <= CORRECTION_SECONDS:
                commands.append(RecordBackup(group=group, at=at, replaces=recorded))
        return commands


def _is_plausible(at: float, now: float) -> bool:
    return 0 < at <= now + FUTURE_SECONDS_MAX
