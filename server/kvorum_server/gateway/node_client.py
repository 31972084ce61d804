"""The client library's ``AsyncClient``, adapted to run inside a node."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Mapping
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal, TypeVar, cast

from kvorum import AsyncClient, Duration, ScanResult
from kvorum_proto.command_pb2 import CommandBatch, Item, Query, Result
from kvorum_proto.wire.rules import STORAGE_QUOTA
from kvorum_server.auth.tokens import Identity
from kvorum_server.gateway.local_requests import LocalRequests
from kvorum_server.gateway.origin import ORIGIN
from kvorum_server.gateway.sdk import (
    RANGE,
    SILENT,
    Bytes,
    Caller,
    CommandCall,
    Decoder,
    Dial,
    Dialled,
    Environment,
    LoggedIn,
    Pending,
    QueryCall,
    Request,
    Route,
    Stream,
)

T = TypeVar("T")


def _wire_range(result: Result) -> ScanResult:
    page = result.range
    # The messages have the same attributes as the library's items.
    return ScanResult(page.revision, cast(Any, page.items), page.count, page.next_key)


_WIRE_RANGE: Final = replace(RANGE, decode=_wire_range)
_range_decoder: ContextVar[Decoder[Any]] = ContextVar("range_decoder", default=RANGE)


async def next_wire_page(pages: AsyncIterator[Any]) -> list[Item] | None:
    """Return the next of the `pages` of a ``NodeClient``'s scan, or None at the end. The items stay
    protobuf messages, because converting them back and forth would double the cost of the scan.
    """
    token = _range_decoder.set(_WIRE_RANGE)
    try:
        return await anext(pages, None)
    finally:
        _range_decoder.reset(token)


class ForwardingCaller(Caller):
    """Adds ``ORIGIN`` (see ``origin.py``) to each request, and tries the local replica first."""

    local: LocalRequests

    def _start(
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: Duration | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        for submission in batch.submissions:
            submission.origin = ORIGIN.get()
        loop = asyncio.get_running_loop()
        seconds = self.seconds(timeout)
        future: asyncio.Future[T] = loop.create_future()
        call = CommandCall(route, batch, decoder, future, loop.time() + seconds, seconds)
        call.urgent = urgent
        if idempotent:
            call.encode_alone(repeatable=True)
        if any(submission.HasField("decide") for submission in batch.submissions):
            # A `decide` sets a transaction's outcome. If the local replica rejected this command,
            # the library would send it again. The rejection has aborted the transaction, so that
            # retry would report only the abort and not its cause.
            self.submit(call)
        else:
            self.local.command(call, loop.time())
        return call, future

    def start_query(
        self, route: Route, query: Query, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        query = Query.FromString(query.SerializeToString())  # several groups may share it
        query.origin = ORIGIN.get()
        if decoder is RANGE:
            decoder = _range_decoder.get()
        loop = asyncio.get_running_loop()
        seconds = self.seconds(timeout)
        future: asyncio.Future[T] = loop.create_future()
        call = QueryCall(route, query, decoder, future, loop.time() + seconds, seconds)
        self.local.query(call, loop.time())
        return call, future

    def give_up(self, call: Request) -> None:
        if isinstance(call, CommandCall):
            self.local.withdraw(call)
        super().give_up(call)


class NodeClient(AsyncClient):
    """An embedded client. It opens connections with `dial`, and ignores environment variables."""

    _variables: Mapping[str, str] = {}

    def __init__(
        self,
        address: str,
        dial: Dial,
        user: Identity | None,
        randomness: random.Random,
        open_local: Callable[[Caller, Callable[[], Identity | None]], LocalRequests],
    ) -> None:
        async def dial_as_user(address: str, method: str) -> Dialled:
            # The gateway has authenticated the caller, so a rejected token means that the two nodes
            # briefly have different signing keys. The client therefore always retries.
            return LoggedIn(await dial(address, method), lambda: True)

        self._environment = Environment(
            connect=partial(Stream, dial=dial_as_user),
            dial=dial_as_user,
            randomness=randomness,
            log=SILENT,
        )
        super().__init__(address, tracing=False)
        assert isinstance(self._caller, ForwardingCaller)
        self.caller = self._caller
        # A retry can succeed after a leader with a full disk has handed over its leadership. A
        # leader over its quota does not hand over, so that error is returned immediately.
        self.caller.dispatcher.waits_for_space = lambda error: error.rule != STORAGE_QUOTA
        self.local = self.caller.local = open_local(self.caller, lambda: self.user)
        self.user = user
        """The user as which each new connection authenticates."""

    async def close(self) -> None:
        """Fail all pending requests, and close the connections."""
        self.local.close()
        await super().close()

    @staticmethod
    def _caller_type(namespace: Bytes | Literal[False] | None) -> Callable[..., Caller]:
        return ForwardingCaller
