"""The connections of a client: made by its first call on the running event loop, closed with it.

A child process would write to the connections of its parent. So a hook that runs after a fork marks
all clients in the child as unusable.
"""

import asyncio
import os
import weakref
from collections.abc import Callable
from typing import Any

from kvorum._core.call import CommandCall
from kvorum._core.dispatch import Dispatcher
from kvorum._core.link import LinkState
from kvorum._core.results import SESSION_CLOSE
from kvorum._core.watch_registry import WatchRegistry
from kvorum._errors import ClientClosed, Unavailable
from kvorum._io.environment import Environment
from kvorum._io.lookups import Lookups
from kvorum._io.pump import Pump
from kvorum_proto.command_pb2 import CommandBatch
from kvorum_proto.kv_pb2 import ServerFrame, WatchedFrame

CLOSING_SECONDS = 0.5


class Connections:
    """A pump for calls, one for watches, and the lookups that both need.

    When the event loop is closed on which they live, they begin anew on the next one.
    """

    def __init__(
        self, dispatcher: Dispatcher, environment: Environment, *, feeds_per_stream: int
    ) -> None:
        self._dispatcher = dispatcher
        self._environment = environment
        self._feeds_per_stream = feeds_per_stream
        self.watches = self._make_watches()
        self.on_new_loop: Callable[[], None] = lambda: None
        """Called when the client goes on on another event loop."""
        self.background_calls: set[asyncio.Future[Any]] = set()
        """Calls that nobody waits for, except ``close`` for a moment."""
        self._why_unusable = ""
        self._lookups: Lookups | None = None
        self._pump: Pump[ServerFrame] | None = None
        self._watch_pump: Pump[WatchedFrame] | None = None
        self._inherited: tuple[object, ...] = ()
        _all.add(self)

    def pump(self) -> Pump[ServerFrame]:
        """The running pump of the dispatcher; made by the first call. Raises ClientClosed."""
        self._leave_closed_loop()
        pump = self._pump
        if pump is None:
            if (unusable := self.unusable) is not None:
                raise unusable
            self.check_loop()
            connect, lookups = self._environment.connect, self._start_lookups()
            pump = Pump(self._dispatcher, connect, "KV/Session", ServerFrame, lookups)
            self._pump = pump
        return pump

    def watch_pump(self) -> Pump[WatchedFrame]:
        """The running pump of the watches; made by the first of them. Raises ClientClosed."""
        self._leave_closed_loop()
        pump = self._watch_pump
        if pump is None:
            if (unusable := self.unusable) is not None:
                raise unusable
            self.check_loop()
            connect, lookups = self._environment.connect, self._start_lookups()
            pump = Pump(self.watches, connect, "KV/Watch", WatchedFrame, lookups)
            self._watch_pump = pump
        return pump

    def _make_watches(self) -> WatchRegistry:
        return WatchRegistry(
            self._dispatcher,
            self._environment.randomness.random,
            feeds_per_stream=self._feeds_per_stream,
        )

    def check_loop(self) -> None:
        """Raises WrongLoop when the client lives on another event loop than the running one."""
        self._leave_closed_loop()
        pump = self._pump or self._watch_pump
        if pump is not None:
            pump.check_loop()

    def _leave_closed_loop(self) -> None:
        """Begins anew when the event loop is closed on which the client has lived."""
        pump = self._pump or self._watch_pump
        if pump is None or not pump.loop.is_closed():
            return
        self._pump = self._watch_pump = self._lookups = None
        self.background_calls.clear()
        self._dispatcher.reset()
        self.watches = self._make_watches()
        self.on_new_loop()

    def _start_lookups(self) -> Lookups | None:
        """What both pumps share; None when all endpoints are addresses."""
        directory = self._dispatcher.directory
        if self._lookups is None and directory.names:
            self._lookups = Lookups(directory, self._environment.look_up, self._flush_soon)
        return self._lookups

    def _flush_soon(self) -> None:
        for pump in (self._pump, self._watch_pump):
            if pump is not None:
                pump.flush_soon()

    async def addresses(self) -> tuple[str, ...]:
        """Every endpoint known, once DNS has answered what is due. Raises Unavailable: none is."""
        self.pump()
        if self._lookups is not None:
            await self._lookups.settle()
        addresses = self._dispatcher.addresses()
        if not addresses:
            raise Unavailable(f"no endpoint is known: {self._dispatcher.describe()}")
        return addresses

    async def close(self) -> None:
        """Settles every call, ends every watch, closes the sessions and ends all streams;
        idempotent. Whoever cancels it leaves sessions open, which expire, and nothing else.
        """
        try:
            if self.background_calls:
                await asyncio.wait(self.background_calls, timeout=CLOSING_SECONDS)
        finally:
            await self._end()

    async def _end(self) -> None:
        self._why_unusable = self._why_unusable or "the client is closed; make a new one"
        closed = ClientClosed(self._why_unusable)
        pump, watch_pump = self._pump, self._watch_pump
        self._pump = self._watch_pump = None
        self.watches.abandon(closed)
        self._dispatcher.abandon(closed)
        try:
            if pump is not None:
                await self._close_sessions(pump)
        finally:
            self._dispatcher.abandon(closed)
            ending = [] if pump is None else pump.stop()
            ending += [] if watch_pump is None else watch_pump.stop()
            ending += [] if self._lookups is None else self._lookups.stop()
            if ending:
                await asyncio.wait(ending)

    async def _close_sessions(self, pump: Pump[ServerFrame]) -> None:
        """Best effort: a session that is not closed expires by itself."""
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
                    closing.exception()

    def become_inherited(self) -> None:
        """This process is a child: the pump's streams stayed in the parent. Kept, never used."""
        self._why_unusable = (
            "this client was made before a fork, in another process; make a new one in the child"
        )
        self._inherited = (self._pump, self._watch_pump, self._lookups)
        self._pump = self._watch_pump = self._lookups = None

    @property
    def unusable(self) -> ClientClosed | None:
        """Why nothing can be asked any more, an error for whoever asks."""
        return ClientClosed(self._why_unusable) if self._why_unusable else None


_all: "weakref.WeakSet[Connections]" = weakref.WeakSet()


def _after_fork() -> None:
    for connections in list(_all):
        connections.become_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
