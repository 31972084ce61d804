"""Check the cluster's feature level before a request that needs a recent one."""

import asyncio

from kvorum._core.results import VALIDATED
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._types import Duration
from kvorum_proto.command_pb2 import Query
from kvorum_proto.levels import level_rejection

POLLS, POLL_SECONDS = 10, 0.1
"""How long a client waits for the nodes to report a level that has just been raised."""


async def require_level(
    caller: Caller, level: int, action: str, key: bytes, timeout: Duration | None
) -> None:
    """Raise `InvalidRequest` for `action`, unless the nodes that serve `key` report `level`."""
    directory = caller.dispatcher.directory
    if directory.level >= level:
        return
    table = await caller.table(action, timeout)
    query = Query()
    query.validate.SetInParent()  # does nothing, but a changed level precedes its response
    for poll in range(POLLS):
        if directory.level < level:
            await asyncio.sleep(POLL_SECONDS if poll else 0)
            await caller.query(caller.route(table, key), query, VALIDATED, timeout)
    if directory.level < level:
        raise InvalidRequest(level_rejection(action, level, directory.level))
