"""Ends long-running calls when their credentials become invalid, the node stops, or a leader that
they require is lost.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container

from kvorum import ClientClosed
from kvorum_proto.command_pb2 import NOT_LEADER, UNAVAILABLE, Error
from kvorum_server.api.backend.hold import Hold
from kvorum_server.auth.tokens import Identity
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

CREDENTIALS_CHECK_SECONDS = 1.0

type Interrupt = Callable[[Error | None], None]
"""Ends a running call with an error, or with None because the node is stopping."""


class Interrupted(Exception):
    """The node has ended a running call. ``error`` is None if the node is stopping."""

    def __init__(self, error: Error | None) -> None:
        super().__init__(error)
        self.error = error


class OpenStreams:
    """Tracks the long-running calls, such as watches and lock waits. An *endless* call is one that
    may never finish by itself.
    """

    def __init__(self, guard: CallGuard) -> None:
        self._guard = guard
        self._calls: dict[tuple[str, RemoteCaller, bool], dict[Interrupt, bool]] = {}
        """The running calls: (method, client, started unauthenticated) to each call's interrupt
        callback, and whether that call is endless.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopping = False

    def __len__(self) -> int:
        return sum(map(len, self._calls.values()))

    def hold(
        self,
        method: str,
        caller: RemoteCaller,
        identity: Identity | None,
        interrupt: Interrupt,
        *,
        is_endless: bool,
    ) -> Hold:
        """Call `interrupt` if the client loses its permission for `method` during the block.

        With `is_endless`, also call `interrupt` when the node stops, and raise ClientClosed if the
        node is already stopping.
        """
        if self._is_stopping and is_endless:
            raise ClientClosed()
        key = (method, caller, identity is None)
        calls = self._calls.setdefault(key, {})
        calls[interrupt] = is_endless
        self._schedule_check()

        def release() -> None:
            del calls[interrupt]
            if not calls:
                del self._calls[key]

        return Hold(release)

    async def run_endless(
        self,
        method: str,
        caller: RemoteCaller,
        identity: Identity | None,
        serve: Callable[[], Awaitable[None]],
    ) -> None:
        """Await ``serve()``. Cancel it and raise Interrupted if the node stops or the client loses
        its permission for `method`.
        """
        reasons: list[Error | None] = []
        try:
            # The timeout has no deadline. It only lets `interrupt` cancel this block.
            async with asyncio.timeout(None) as scope:

                def interrupt(error: Error | None) -> None:
                    if not reasons:
                        reasons.append(error)
                        scope.reschedule(0)  # a past deadline cancels the block

                with self.hold(method, caller, identity, interrupt, is_endless=True):
                    await serve()
        except TimeoutError:
            if not scope.expired():
                raise
        if reasons:
            raise Interrupted(reasons[0])

    def begin_shutdown(self) -> None:
        """End the endless calls, so that their clients resume on another node."""
        self._is_stopping = True
        for calls in list(self._calls.values()):
            for interrupt, is_endless in list(calls.items()):
                if is_endless:
                    interrupt(None)

    def close(self) -> None:
        self.begin_shutdown()
        if self._timer is not None:
            self._timer.cancel()

    def end_requiring_leader(self, methods: Container[str]) -> None:
        for (method, caller, _), calls in list(self._calls.items()):
            if caller.requires_leader and method in methods:
                for interrupt in list(calls):
                    interrupt(Error(code=NOT_LEADER))

    def check_credentials(self) -> None:
        for (method, caller, is_anonymous), calls in list(self._calls.items()):
            error = self._guard.authorize(method, caller, is_recheck=True)
            if error is None and is_anonymous and self._guard.identity(caller) is not None:
                error = Error(
                    code=UNAVAILABLE,
                    message="auth was enabled after this call started; start the call again with "
                    "credentials",
                )
            if error is not None:
                for interrupt in list(calls):
                    interrupt(error)

    def _schedule_check(self) -> None:
        if self._timer is None and self._calls:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(CREDENTIALS_CHECK_SECONDS, self._check_periodically)

    def _check_periodically(self) -> None:
        """Check on a timer, because a token can expire without any change to users or roles."""
        self._timer = None
        self.check_credentials()
        self._schedule_check()
