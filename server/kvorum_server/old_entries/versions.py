"""The old stored forms of a partition's keys and events."""

from kvorum_proto.command_pb2 import EventLeases, EventTrailer
from kvorum_server.kv.versions.large_values import LARGE_VERSION_BYTES, SUMMARY_BYTES, large_key
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.kv.versions.timeline import Timeline
from kvorum_server.old_entries.partition_levels import Levels


class OldVersions(Versions):
    """Events record no leases until level 8. At level 5, a large version is in the large table."""

    levels: Levels

    def _record_details(self, record: EventLeases) -> int:
        return super()._record_details(record) if self.levels.has_reached(8) else 0

    def _set_current(self, row_key: bytes, old: bytes | None, version: bytes | None) -> None:
        if self.levels.entry == 5 and version is not None and len(version) >= LARGE_VERSION_BYTES:
            super()._set_current(row_key, old, version[:SUMMARY_BYTES])
            self._write(large_key(self.space, row_key), None, version)
        else:
            super()._set_current(row_key, old, version)


class OldTimeline(Timeline):
    """Until level 7, a trailer records no size, and an entry without a time has no trailer."""

    levels: Levels

    def finish_entry(self, revision: int, size_bytes: int) -> bytes:
        if self.levels.has_reached(7):
            return super().finish_entry(revision, size_bytes)
        return super().finish_entry(revision, 0) if self.time_us else b""

    def extend_entry(self, trailer: EventTrailer, revision: int, size_bytes: int) -> bytes:
        recorded_bytes = size_bytes if self.levels.has_reached(7) else 0
        return super().extend_entry(trailer, revision, recorded_bytes)
