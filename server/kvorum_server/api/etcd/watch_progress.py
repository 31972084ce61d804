"""Responds to the progress requests of one stream of etcd's ``Watch`` service.

The response contains one revision. After a reconnect, the client resumes *all* watches of the
stream after that revision. Every watch must therefore have sent all its events up to that revision,
or the client would miss events. No watch may have sent a later event, or the client would receive
that event twice. No watch may start beyond the next revision, or it would resume before its start.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

from kvorum_proto.runtime.backoff import backoff
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.api.etcd.watcher import Responder, Watcher

NO_WATCH: Final = -1
"""The ``watch_id`` in responses that belong to no existing watch: stream-wide progress
notifications, and rejections of a request to create a watch.
"""

RESPONSES_MAX: Final = 64
"""The number of pending progress requests that are counted. Further ones get no response."""
RETRY_SECONDS_MIN: Final = 0.002
RETRY_SECONDS_MAX: Final = 0.25


class ProgressRequests:
    """Responds once all `watchers`, the stream's active watches by id, are up to date."""

    def __init__(
        self, watchers: Mapping[int, Watcher], responder: Responder, keyspace: Keyspace
    ) -> None:
        self._watchers = watchers
        self._responder = responder
        self._keyspace = keyspace
        self._count = 0
        self._revision_min = 0
        """The store's revision at the latest request. The response must not report a lower one."""
        self._awaited: set[Watcher] = set()
        """The watches that have not reported their progress since it was requested."""
        self._retry: asyncio.TimerHandle | None = None
        self._retries = 0

    def add(self) -> None:
        """Handle a progress request. The response may be sent later."""
        self._count = min(self._count + 1, RESPONSES_MAX)
        self._revision_min = self._keyspace.revision
        # A poll of the watches that is already running or scheduled also serves this request.
        if not self._awaited and self._retry is None:
            self._poll()

    def reported(self, watcher: Watcher) -> None:
        """Record that `watcher` has reported its progress or has ended."""
        if watcher in self._awaited:
            self._awaited.remove(watcher)
            if not self._awaited:
                self._respond()

    def close(self) -> None:
        self._awaited.clear()
        if self._retry is not None:
            self._retry.cancel()

    def _poll(self) -> None:
        self._retry = None
        self._awaited = set(self._watchers.values())
        for watcher in self._awaited:
            watcher.subscription.request_progress()
        if not self._awaited:
            self._respond()

    def _respond(self) -> None:
        """Send a revision that all watches have reached. If a watch is behind or the send buffer is
        full, poll again later.
        """
        watchers = self._watchers.values()
        store_revision = self._keyspace.revision
        for watcher in watchers:
            watcher.subscription.refresh_positions()
        revision = min(
            [watcher.complete_revision(store_revision) for watcher in watchers],
            default=store_revision,
        )
        reached = [max(watcher.sent_revision, watcher.start_revision - 1) for watcher in watchers]
        needed = max([self._revision_min, *reached])
        if revision < needed or not self._responder.can_send(0):
            delay = backoff(self._retries, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
            self._retry = asyncio.get_running_loop().call_later(delay, self._poll)
            self._retries += 1
            return
        count, self._count = self._count, 0
        self._retries = 0
        for _ in range(count):
            self._responder.send(NO_WATCH, revision)
