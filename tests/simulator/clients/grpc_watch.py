"""A watch through ``kvorum.v1.Store``, which resumes on any node after an error.

It records the events of each partition in a ``WatchLog`` for ``watch_delivery.py``. It skips events
only where ``store.proto`` allows a repetition: in the first revision of a resumed call.
"""

import asyncio
from collections.abc import Callable, Mapping

from kvorum_proto import store_pb2 as api
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.clients.grpc_channel import CallFailed
from tests.simulator.clients.grpc_user import NO_EFFECT, GrpcUser
from tests.simulator.clients.watcher import WatchLog

RETRY_SECONDS = 0.1


class GrpcWatch:
    """A watch of the range `wanted`. `starts` has each partition's first revision, or is empty."""

    def __init__(
        self,
        wanted: WatchCreate,
        starts: Mapping[GroupId, int],
        group_of: Callable[[bytes], GroupId],
    ) -> None:
        self._wanted = wanted
        self._group_of = group_of
        self.logs = {
            group: WatchLog(wanted, start, since=start, reports_expiry=False)
            for group, start in starts.items()
        }
        self.is_compacted = False

    def has_passed(self, revisions: Mapping[GroupId, int]) -> bool:
        """Return whether all events up to `revisions` have arrived, or never can."""
        passed = [log.since > revisions[group] for group, log in self.logs.items()]
        return self.is_compacted or (bool(passed) and all(passed))

    async def follow(
        self, user: GrpcUser, acknowledged: Mapping[GroupId, int], pause_seconds: float
    ) -> None:
        """Record events until cancelled or compacted, pausing up to `pause_seconds` per message.

        `acknowledged` has the newest revision of each partition that a write has returned.
        """
        # A process that was killed while paused is resumed when the faults stop.
        while user.process.alive and not self.is_compacted:
            try:
                await self._call(user, dict(acknowledged), pause_seconds)
            except CallFailed as failure:
                user.process.note(f"Watch failed with {failure}")
                self.is_compacted = failure.code == "COMPACTED"
                is_expected = self.is_compacted or failure.code in ("", *NO_EFFECT)
                user.process.require(is_expected, f"a watch failed with {failure}")
                user.disconnect()
                await asyncio.sleep(RETRY_SECONDS)

    async def _call(
        self, user: GrpcUser, acknowledged: Mapping[GroupId, int], pause_seconds: float
    ) -> None:
        wanted = self._wanted
        request = api.WatchRequest(
            previous=wanted.previous, resume={group: log.since for group, log in self.logs.items()}
        )
        if wanted.range_end:
            request.start, request.end = wanted.key, wanted.range_end
        else:
            request.key = wanted.key
        for log in self.logs.values():
            log.to_skip = log.seen
        user.process.note(f"Watch of {wanted.key!r} resumes at {sorted(request.resume.items())}")
        with (await user.connect()).call("Watch", request, None) as call:
            while (message := await call.read()) is not None:
                changes = api.Changes.FromString(message)
                if not self.logs:
                    self._start(changes.resume, acknowledged)
                self._record(changes)
                await asyncio.sleep(user.process.generator.uniform(0, pause_seconds))
        require(False, "a watch ended with the status OK")

    def _start(self, starts: Mapping[GroupId, int], acknowledged: Mapping[GroupId, int]) -> None:
        for group, start in sorted(starts.items()):
            require(
                start > acknowledged[group],
                f"a new watch starts at {start}, but {acknowledged[group]} was acknowledged before",
            )
            self.logs[group] = WatchLog(self._wanted, start, since=start, reports_expiry=False)

    def _record(self, changes: api.Changes) -> None:
        for change in changes.changes:
            kind = api.Change.PUT if change.item.version else api.Change.DELETE
            require(change.kind == kind, f"wrong kind of change: {change}")
            previous = change.previous if change.HasField("previous") else None
            log = self.logs[self._group_of(change.item.key)]
            require(
                change.item.mod_revision >= log.since,
                f"{change} arrived after the watch had reached revision {log.since}",
            )
            log.record(WatchEvent(item=change.item, previous=previous))
        for group, log in self.logs.items():
            log.record_progress(changes.resume[group] - 1)
            require(
                log.to_skip <= log.seen,
                f"a resumed watch passed known events of group {group}: {log.events[-1:]}",
            )
            require(
                changes.resume[group] == log.since,
                f"the watch is at revision {log.since} of group {group}, but received {changes}",
            )
