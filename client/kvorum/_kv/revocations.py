"""Revoke leases in the background, and retry after an outage.

A release waits for only one attempt. Without the retries, a lock that was released during a leader
change would stay taken for its whole TTL.
"""

import asyncio
import math
from collections import deque
from typing import NamedTuple

from kvorum._core.results import LEASE_REVOKE
from kvorum._errors import DeadlineExceeded, Unavailable, UnknownOutcome
from kvorum._io.caller import Caller
from kvorum._io.connections import Connections
from kvorum_proto.command_pb2 import LeaseRevokeResult, Submission

RETRY_SECONDS = 0.1
IN_FLIGHT_MAX = 100
"""Retries wait while this many revocations are in flight. Each failed acquisition adds a
revocation, so a long outage could otherwise exhaust the client's limit of pending calls.
"""
BACKLOG = 1000
"""The first revocations of an outage are retried until it ends, because their grants may have
reached a node that applies them only then.
"""


class _Revocation(NamedTuple):
    group: int
    lease: int
    retry_until: float
    connections: Connections
    """Identifies the lease's cluster, because a test can redirect the client to another one."""


class Revocations:
    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._in_flight: dict[asyncio.Future[LeaseRevokeResult], _Revocation] = {}
        self._failed: deque[_Revocation] = deque()
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        """The event loop in which a retry is scheduled, if there is one."""

    def start(
        self, group: int, lease: int, retry_seconds: float = math.inf
    ) -> "asyncio.Future[LeaseRevokeResult] | None":
        """Revoke `lease`, even if it is unknown whether its grant succeeded.

        Return the future of the first attempt, or None if that cannot be sent. Limit
        `retry_seconds` after a failed grant, because an outage can cause any number of those. The
        limit applies only while `BACKLOG` revocations are pending.
        """
        if len(self._in_flight) + len(self._failed) < BACKLOG:
            retry_seconds = math.inf
        retry_until = self._caller.environment.clock() + retry_seconds
        return self._send(_Revocation(group, lease, retry_until, self._caller.connections))

    def resume(self) -> None:
        """Resend the requests that were in flight when the previous event loop was closed."""
        interrupted, self._in_flight = self._in_flight, {}
        for revocation in interrupted.values():
            self._send(revocation)
        self.retry()  # this loop may also end before the timer fires
        self._set_timer()

    def retry(self) -> None:
        now = self._caller.environment.clock()
        for _ in range(len(self._failed)):  # `_send` may append
            revocation = self._failed[0]
            if now > revocation.retry_until:
                self._failed.popleft()
            elif len(self._in_flight) < IN_FLIGHT_MAX:
                self._send(self._failed.popleft())
            else:
                break

    def _send(self, revocation: _Revocation) -> "asyncio.Future[LeaseRevokeResult] | None":
        caller = self._caller
        if revocation.connections is not caller.connections:
            return None
        command = Submission()
        command.lease_revoke.lease = revocation.lease
        route = caller.dispatcher.route(revocation.group)
        future = caller.send_and_forget(route, command, LEASE_REVOKE)
        if future is None:
            self._retry_later(revocation)
        else:
            self._in_flight[future] = revocation
            future.add_done_callback(self._on_done)
        return future

    def _on_done(self, future: "asyncio.Future[LeaseRevokeResult]") -> None:
        revocation = self._in_flight.pop(future, None)
        if revocation is None or future.cancelled():
            return
        if isinstance(future.exception(), Unavailable | DeadlineExceeded | UnknownOutcome):
            self._retry_later(revocation)

    def _retry_later(self, revocation: _Revocation) -> None:
        if revocation.connections.unusable is None:
            self._failed.append(revocation)
            self._set_timer()

    def _set_timer(self) -> None:
        try:
            loop = asyncio.get_running_loop()
            self._caller.connections.check_loop()
        except RuntimeError:  # the garbage collector can finalize a waiter in any thread
            return
        if self._failed and loop is not self._timer_loop:
            self._timer_loop = loop
            loop.call_later(RETRY_SECONDS, self._wake)

    def _wake(self) -> None:
        self._timer_loop = None
        self.retry()
        self._set_timer()
