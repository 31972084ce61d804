"""Send an archiver's progress and findings to the cluster, for `kvorum doctor` and the metrics."""

import os
import time

from kvorum._archive.lookup import URL
from kvorum_cli.archiver.change_feed import ChangeFeed
from kvorum_proto.command_pb2 import RecordArchive
from kvorum_proto.files.user_files import expand_home

DAMAGE_CHARACTERS_MAX = 1000


def reported_location(location: str) -> str:
    """Return the name under which the cluster knows the archive at `location`."""
    if URL.match(location):
        return location.rstrip("/")
    return _encodable(os.path.abspath(expand_home(location)))


def _encodable(text: str) -> str:
    # A file name may contain bytes that are not UTF-8.
    return text.encode(errors="backslashreplace").decode()


class Reporter:
    """Sends each *finding* (damage or a gap) only once, so that a user can dismiss it.

    The catalog stores a finding until it is dismissed.
    """

    def __init__(self, feed: ChangeFeed, location: str, interval_seconds: float) -> None:
        self._feed = feed
        self._location = reported_location(location)
        self._interval_seconds = interval_seconds
        self._findings = RecordArchive()
        self._last_damage = ""

    def add_damage(self, damage: str) -> None:
        """Include `damage` in the next report, unless it repeats the previous damage."""
        if damage != self._last_damage:
            self._last_damage = damage
            self._findings.damage = _encodable(damage)[:DAMAGE_CHARACTERS_MAX]
            self._findings.damage_us = time.time_ns() // 1000

    async def is_known(self) -> bool:
        """Return whether the cluster has a report of this location."""
        archives = await self._feed.reported_archives()
        return any(archive.location == self._location for archive in archives)

    def add_gap(self, start_us: int, end_us: int) -> None:
        self._findings.gap_start_us, self._findings.gap_end_us = start_us, end_us

    @property
    def has_damage(self) -> bool:
        """Whether damage was found that is not reported yet."""
        return bool(self._findings.damage)

    async def send(self, time_us: int, keep_us: int) -> None:
        """Report that the archive reaches `time_us`, together with the new findings."""
        findings = self._findings.SerializeToString()
        report = RecordArchive(
            location=self._location,
            time_us=time_us,
            interval_seconds=self._interval_seconds,
            keep_us=keep_us,
        )
        report.MergeFromString(findings)
        await self._feed.record(report)
        # The archiver's other task may have added a finding during the request.
        if self._findings.SerializeToString() == findings:
            self._findings.Clear()
