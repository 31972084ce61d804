"""The client library's ``AsyncClient``, adapted to run inside a node."""

import asyncio
import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast

from kvorum import AsyncClient, ScanResult
from kvorum_proto.command_pb2 import Result
from kvorum_proto.wire.rules import STORAGE_QUOTA
from kvorum_server.api.backend.local_reads import LocalReads
from kvorum_server.api.backend.origin import ORIGIN
from kvorum_server.api.backend.sdk import (
    RANGE,
    SILENT,
    Caller,
    Dial,
    Dialled,
    Environment,
    LoggedIn,
    QueryCall,
    Stream,
)
from kvorum_server.auth.tokens import Identity


def _wire_range(result: Result) -> ScanResult:
    page = result.range
    # The messages have the same attributes as the library's items.
    return ScanResult(page.revision, cast(Any, page.items), page.count, page.next_key)


WIRE_RANGE = replace(RANGE, decode=_wire_range)
"""Decodes a page whose items stay protobuf messages. Converting them back and forth would double
the cost of a scan.
"""


class NodeClient(AsyncClient):
    """An embedded client, and its ``Host`` (``_io/environment.py``). It opens connections with
    `dial`, and ignores environment variables.
    """

    _variables: Mapping[str, str] = {}

    def __init__(
        self,
        address: str,
        dial: Dial,
        user: Identity | None,
        randomness: random.Random,
        open_reads: Callable[[Caller, Callable[[], Identity | None]], LocalReads],
    ) -> None:
        async def dial_as_user(address: str, method: str) -> Dialled:
            # The backend has authenticated the caller, so a rejected token means that the two nodes
            # briefly have different signing keys. The client therefore always retries.
            return LoggedIn(await dial(address, method), lambda: True)

        self._environment = Environment(
            connect=partial(Stream, dial=dial_as_user),
            dial=dial_as_user,
            randomness=randomness,
            log=SILENT,
            host=self,
        )
        super().__init__(address, tracing=False)
        self.caller = self._caller
        # A retry can succeed after a leader with a full disk has handed over its leadership. A
        # leader over its quota does not hand over, so that error is returned immediately.
        self.caller.dispatcher.waits_for_space = lambda error: error.rule != STORAGE_QUOTA
        self.reads = open_reads(self.caller, lambda: self.user)
        self.user = user
        """The user as which each new connection authenticates."""

    def origin(self) -> str:
        return ORIGIN.get()

    def serve_read(self, call: QueryCall) -> bool:
        return self.reads.serve(call, asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Fail all pending requests, and close the connections."""
        self.reads.close()
        await super().close()
