"""Revoke leases in the background, and retry after an outage.

A release waits for only one attempt. Without the retries, a lock that was released during a leader
change would stay taken for its whole TTL.
"""

import asyncio
from typing import NamedTuple

from kvorum._core.results import LEASE_REVOKE
from kvorum._errors import DeadlineExceeded, Unavailable, UnknownOutcome
from kvorum._io.caller import Caller
from kvorum._io.connections import Connections
from kvorum_proto.command_pb2 import LeaseRevokeResult, Submission

RETRY_SECONDS = 0.1
PENDING_MAX = 1000
"""Beyond this many pending revocations, that of an unconfirmed grant gets only one attempt.

Each cancelled acquisition adds one, so a long outage could otherwise exhaust the client's limit of
pending calls. The earliest grants are the most likely to have reached a node.
"""


class _Revocation(NamedTuple):
    group: int
    lease: int
    is_retried: bool
    connections: Connections
    """Identifies the lease's cluster, because a test can redirect the client to another one."""


class Revocations:
    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._in_flight: dict[asyncio.Future[LeaseRevokeResult], _Revocation] = {}
        self._failed: list[_Revocation] = []
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        """The event loop in which a retry is scheduled, if there is one."""

    def start(
        self, group: int, lease: int, *, is_confirmed: bool = True
    ) -> asyncio.Future[LeaseRevokeResult] | None:
        """Revoke `lease`. `is_confirmed` is false if its grant may not have been applied.

        Return the future of the first attempt, or None if that cannot be sent.
        """
        is_retried = is_confirmed or len(self._in_flight) + len(self._failed) < PENDING_MAX
        return self._send(_Revocation(group, lease, is_retried, self._caller.connections))

    def resume(self) -> None:
        """Resend the requests that were in flight when the previous event loop was closed."""
        interrupted, self._in_flight = self._in_flight, {}
        for revocation in interrupted.values():
            self._send(revocation)
        self.retry()  # this loop may also end before the timer fires
        self._set_timer()

    def retry(self) -> None:
        failed, self._failed = self._failed, []
        for revocation in failed:
            self._send(revocation)

    def _send(self, revocation: _Revocation) -> asyncio.Future[LeaseRevokeResult] | None:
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

    def _on_done(self, future: asyncio.Future[LeaseRevokeResult]) -> None:
        revocation = self._in_flight.pop(future, None)
        if revocation is None or future.cancelled():
            return
        if isinstance(future.exception(), Unavailable | DeadlineExceeded | UnknownOutcome):
            self._retry_later(revocation)

    def _retry_later(self, revocation: _Revocation) -> None:
        if revocation.is_retried and revocation.connections.unusable is None:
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
