"""The catalog's table of continuous backups: the last report of each archive's archiver.

An archiver has no local state, so it reports corruption (the field ``damage``) or a gap only once.
The row keeps these findings until they leave the archive's retention, or until ``kvorum backup
unfollow`` deletes the row.
"""

import math

from kvorum_proto.command_pb2 import RecordArchive
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_end, table_prefix

ARCHIVES_MAX = 32
"""The maximum number of reports. A further archive replaces the oldest report, because a rejection
would stall its archiver.
"""
REPORT_BYTES_MAX = 16_384
UNNAMED = ""
"""The location of the one report that old catalogs kept for all archives."""


class ArchiveReports:
    def __init__(self, space: int, overlay: Overlay) -> None:
        self._overlay = overlay
        self._prefix = table_prefix(space, Table.ARCHIVE)
        rows = overlay.scan(self._prefix, table_end(space, Table.ARCHIVE))
        reports = [RecordArchive.FromString(row) for _, row in rows]
        self.by_location: dict[str, RecordArchive] = {report.location: report for report in reports}

    def problem(self, command: RecordArchive) -> str | None:
        """Return why `command` must be rejected, or None."""
        if command.time_us and not 0 < command.interval_seconds < math.inf:
            return f"interval_seconds is {command.interval_seconds}; it must be positive and finite"
        if command.ByteSize() > REPORT_BYTES_MAX:
            return f"the report has {command.ByteSize()} bytes; the limit is {REPORT_BYTES_MAX}"
        if command.location and not command.time_us and command.location not in self.by_location:
            known = ", ".join(location or "an unnamed one" for location in sorted(self.by_location))
            remedy = (
                f"give one of its archives ({known}), or none for all" if known else "it has none"
            )
            return f"the cluster has no report of the archive {command.location}; {remedy}"
        return None

    def record(self, command: RecordArchive, log_time: int) -> None:
        """Apply a `command` that has no `problem`."""
        location = command.location
        if not command.time_us:
            # A command without a time deletes one report, or without a location all of them.
            for retired in [location] if location else list(self.by_location):
                self._delete(retired)
            return
        # A report replaces the stored one even if its time is earlier, because the stored time may
        # come from a wrong clock.
        report = RecordArchive(
            time_us=command.time_us,
            interval_seconds=command.interval_seconds,
            log_time=log_time,
            location=location,
        )
        if location:
            if location not in self.by_location and UNNAMED in self.by_location:
                # The unnamed report probably describes this archive and predates the upgrade. If it
                # describes another archive, that archiver sends its report again.
                self._delete(UNNAMED)
            _add_findings(report, command, self.by_location.get(location, command))
        if location not in self.by_location and len(self.by_location) >= ARCHIVES_MAX:
            _, oldest = min((known.log_time, name) for name, known in self.by_location.items())
            self._delete(oldest)
        self.by_location[location] = report
        row = report.SerializeToString(deterministic=True)
        self._overlay.put(self._prefix + location.encode(), row)

    def _delete(self, location: str) -> None:
        del self.by_location[location]
        self._overlay.delete(self._prefix + location.encode())


def _add_findings(report: RecordArchive, command: RecordArchive, previous: RecordArchive) -> None:
    """Copy the newest damage and gap to `report`, unless they have left the retention."""
    oldest_us = command.time_us - command.keep_us
    source = command if command.damage else previous
    if source.damage and source.damage_us > oldest_us:
        report.damage = source.damage
        report.damage_us = source.damage_us
    source = command if command.gap_end_us else previous
    if source.gap_end_us > oldest_us:
        report.gap_start_us, report.gap_end_us = source.gap_start_us, source.gap_end_us
