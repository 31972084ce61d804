"""Check the cluster's feature level before a request that nodes of release 0.8 would misread."""

import asyncio

from kvorum._core.results import VALIDATED
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum_proto.command_pb2 import Query
from kvorum_proto.levels import level_rejection

POLLS, POLL_SECONDS = 10, 0.1
"""How long a client waits for the nodes to report a level that has just been raised."""


async def require_level(
    caller: Caller, level: int, action: str, group: int, deadline: float, remedy: str = ""
) -> None:
    """Raise `InvalidRequest` for `action`, unless the nodes of `group` report `level`."""
    loop = asyncio.get_running_loop()
    directory = caller.dispatcher.directory
    query = Query()
    query.validate.SetInParent()  # does nothing, but a changed level precedes its response
    for _ in range(POLLS):
        if directory.level < level:
            route = caller.dispatcher.route(group)
            await caller.query(route, query, VALIDATED, deadline - loop.time())
        if directory.level >= level:
            return
        if deadline - loop.time() < 2 * POLL_SECONDS:
            break
        await asyncio.sleep(POLL_SECONDS)
    raise InvalidRequest(level_rejection(action, level, directory.level) + remedy)
