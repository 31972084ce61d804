"""The connections of a client, created by its first call on the running event loop.

A child process must not write to its parent's connections, so a client that has connected is
unusable in a child. The blocking client creates a new `AsyncClient` there (see `_blocking`).
"""

import asyncio
import os
import weakref
from collections.abc import Callable
from typing import Any, ClassVar

from kvorum._core.call import CommandCall
from kvorum._core.dispatch import Dispatcher
from kvorum._core.link import LinkState
from kvorum._core.results import SESSION_CLOSE
from kvorum._core.watch_registry import WatchRegistry
from kvorum._errors import ClientClosed, Unavailable
from kvorum._io.environment import Environment
from kvorum._io.lookups import Lookups
from kvorum._io.process import INHERITED, current_process
from kvorum._io.pump import CLOSING_SECONDS, Pump
from kvorum_proto.command_pb2 import CommandBatch
from kvorum_proto.kv_pb2 import ServerFrame, WatchedFrame


class Connections:
    """Manages a client's connections to the nodes, and the DNS lookups that find those nodes.

    Requests and watches use separate connections. If the event loop is closed and the client is
    then used in another event loop, new connections are opened.
    """

    check_use: ClassVar[Callable[[Connections], None] | None] = None
    """Called before each request or watch. The pytest plugin raises in it if a test uses a client
    that is not directed to a test cluster.
    """

    def __init__(
        self, dispatcher: Dispatcher, environment: Environment, *, feeds_per_stream: int
    ) -> None:
        self._dispatcher = dispatcher
        self._environment = environment
        self._feeds_per_stream = feeds_per_stream
        self.watches = self._make_watches()
        self.on_new_loop: Callable[[], None] = lambda: None
        """Called when the client moves to another event loop."""
        self.background_calls: set[asyncio.Future[Any]] = set()
        """The requests in flight whose results no task awaits. `close` waits briefly for them."""
        self.decisions: dict[asyncio.Future[Any], Callable[[], None]] = {}
        """The background calls that decide a transaction, each with a function that resends it."""
        self.registrations: set[asyncio.Future[None]] = set()
        """The joins of wait queues in flight. `close` waits briefly, so that they can be undone."""
        self._process = 0
        """The process that connected first, or 0."""
        self._unusable_reason = ""
        self._lookups: Lookups | None = None
        self._pump: Pump[ServerFrame] | None = None
        self._watch_pump: Pump[WatchedFrame] | None = None
        self._inherited: tuple[object, ...] = ()
        """The parent's pumps and lookups. They stay referenced so that a child never finalizes
        them.
        """
        _all.add(self)

    def pump(self) -> Pump[ServerFrame]:
        """Return the `Pump` for requests. Raise `ClientClosed` after `close` or a fork."""
        if Connections.check_use is not None:
            Connections.check_use(self)
        self._leave_closed_loop()
        pump = self._pump
        if pump is None:
            if (unusable := self.unusable) is not None:
                raise unusable
            self.check_loop()
            self._process = current_process()
            pump = Pump(
                self._dispatcher,
                self._environment.connect,
                "KV/Session",
                ServerFrame,
                self._start_lookups(),
                self.background_calls,
                login=self._environment.login,
            )
            self._pump = pump
        return pump

    def watch_pump(self) -> Pump[WatchedFrame]:
        """Return the `Pump` for watches. Raise `ClientClosed` after `close` or a fork."""
        if Connections.check_use is not None:
            Connections.check_use(self)
        self._leave_closed_loop()
        pump = self._watch_pump
        if pump is None:
            if (unusable := self.unusable) is not None:
                raise unusable
            self.check_loop()
            self._process = current_process()
            connect, login = self._environment.connect, self._environment.login
            lookups = self._start_lookups()
            pump = Pump(self.watches, connect, "KV/Watch", WatchedFrame, lookups, login=login)
            self._watch_pump = pump
        return pump

    def _make_watches(self) -> WatchRegistry:
        return WatchRegistry(
            self._dispatcher,
            self._environment.randomness.random,
            feeds_per_stream=self._feeds_per_stream,
            flush_requests=self._flush_requests,
        )

    def _flush_requests(self) -> None:
        if self.unusable is None:
            self.pump().flush_soon()

    def check_loop(self) -> None:
        self._leave_closed_loop()
        pump = self._pump or self._watch_pump
        if pump is not None:
            pump.check_loop()

    def _leave_closed_loop(self) -> None:
        """Discard the connections and watches if their event loop is closed."""
        pump = self._pump or self._watch_pump
        if pump is None or not pump.loop.is_closed():
            return
        if self.is_inherited:  # the fork did not run `_after_fork`, as under uWSGI
            self.become_inherited()
            return
        self._pump = self._watch_pump = self._lookups = None
        self.registrations.clear()
        self._dispatcher.reset()
        self.watches = self._make_watches()
        interrupted, self.decisions = self.decisions, {}
        for resend in interrupted.values():
            resend()
        # This drops the resent decisions too. While their group is unavailable, waiting for them
        # would delay the end of every event loop.
        self.background_calls.clear()
        self.on_new_loop()

    def _start_lookups(self) -> Lookups | None:
        """Return the client's `Lookups`, or None if it has no `dns://` or `srv://` endpoint."""
        directory = self._dispatcher.directory
        if self._lookups is None and directory.names:
            self._lookups = Lookups(directory, self._environment.look_up, self._flush_soon)
        return self._lookups

    def send_withdrawals(self) -> None:
        if self._pump is not None and self._dispatcher.pending.withdrawn:
            self._pump.flush_if_running()

    def _flush_soon(self) -> None:
        for pump in (self._pump, self._watch_pump):
            if pump is not None:
                pump.flush_soon()

    async def addresses(self) -> tuple[str, ...]:
        """Return the addresses of all known nodes, after running any DNS lookups that are due.
        Raise `Unavailable` if no address is known.
        """
        self.pump()  # checks that the client is usable, and creates `_lookups`
        if self._lookups is not None:
            await self._lookups.finish()
        addresses = self._dispatcher.addresses()
        if not addresses:
            raise Unavailable(
                "the client has no node to connect to, because no endpoint resolved to an address: "
                f"{self._dispatcher.describe()}"
            )
        return addresses

    async def close(self) -> None:
        """End all requests and watches, then close the client's sessions in the cluster and its
        streams. Idempotent.

        If this call is cancelled, the requests, watches and streams are still closed. The sessions
        may then stay open until the cluster expires them.
        """
        try:
            if not self.is_inherited:
                await self._finish_cleanup()
        finally:
            await self._end()

    async def _finish_cleanup(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CLOSING_SECONDS
        for futures in (self.registrations, self.background_calls):
            if futures:
                await asyncio.wait(futures, timeout=deadline - loop.time())

    async def _end(self) -> None:
        self._unusable_reason = self._unusable_reason or "the client is closed; create a new one"
        closed = ClientClosed(self._unusable_reason)
        pump, watch_pump = self._pump, self._watch_pump
        self._pump = self._watch_pump = None
        self.watches.abandon(closed)
        self._dispatcher.abandon(closed)
        try:
            if pump is not None:
                await self._close_sessions(pump)
        finally:
            self._dispatcher.abandon(closed)  # the requests that close sessions may be pending
            ending = []
            for worker in (pump, watch_pump, self._lookups):
                if worker is not None:
                    ending += worker.stop()
            if ending:
                await asyncio.wait(ending)

    async def _close_sessions(self, pump: Pump[ServerFrame]) -> None:
        """Close the sessions of the groups with an open connection, within `CLOSING_SECONDS`."""
        if self._dispatcher.rollbacks.error:
            return  # their ids may belong to other clients
        closings = []
        deadline = pump.loop.time() + CLOSING_SECONDS
        for route, session in self._dispatcher.open_sessions():
            if route.target is None or route.target.state is not LinkState.READY:
                continue
            batch = CommandBatch()
            batch.submissions.add().session_close.session = session.identifier
            closing: asyncio.Future[None] = pump.loop.create_future()
            call = CommandCall(route, batch, SESSION_CLOSE, closing, deadline, CLOSING_SECONDS)
            call.encode_alone(repeatable=True)
            self._dispatcher.submit(call)
            closings.append(closing)
        if not closings:
            return
        pump.flush_soon()
        try:
            await asyncio.wait(closings, timeout=CLOSING_SECONDS)
        finally:
            for closing in closings:
                if not closing.cancel():
                    closing.exception()  # keeps asyncio from logging the error

    def become_inherited(self) -> None:
        self._unusable_reason = INHERITED
        self._inherited += (self._pump, self._watch_pump, self._lookups)
        self._pump = self._watch_pump = self._lookups = None

    def check_process(self) -> None:
        if self._process != current_process() and self._process:
            raise ClientClosed(INHERITED)

    @property
    def is_inherited(self) -> bool:
        """Whether the client connected in an ancestor of this process."""
        return self._process not in (0, current_process())

    @property
    def unusable(self) -> ClientClosed | None:
        """The error that calls raise after `close` or a fork, or None."""
        return ClientClosed(self._unusable_reason) if self._unusable_reason else None


_all: weakref.WeakSet[Connections] = weakref.WeakSet()


def _after_fork() -> None:
    for connections in list(_all):
        if connections.is_inherited:
            connections.become_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
