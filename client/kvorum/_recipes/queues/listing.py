"""List the queues that are in use."""

import asyncio
from collections.abc import Sequence

from kvorum._errors import InvalidRequest
from kvorum._io.caller import first_error
from kvorum._kv.browsing import Listing
from kvorum._operations import RecipeKey, prefix_end
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.queues.info import QueueInfo
from kvorum._recipes.queues.inspection import Inspection
from kvorum._recipes.queues.keys import Keys
from kvorum._recipes.recipe import untagged
from kvorum._types import Duration
from kvorum_proto.command_pb2 import Query
from kvorum_proto.wire.queue_keys import STEM

CONCURRENT_QUEUES = 16


async def list_queues(
    client: RecipeClient, limit: int, timeout: Duration | None
) -> tuple[QueueInfo, ...]:
    """Implement `AsyncClient.queues`."""
    if limit < 0:
        raise InvalidRequest(f"limit must be at least 0, not {limit}; 0 means no limit")
    prefixes = await _prefixes(client, timeout)
    names = sorted(prefixes)[: limit or None]
    queues: list[QueueInfo] = []
    for first in range(0, len(names), CONCURRENT_QUEUES):
        batch = names[first : first + CONCURRENT_QUEUES]
        queues += await _summaries(client, [(name, prefixes[name]) for name in batch], timeout)
    return tuple(queues)


async def _prefixes(client: RecipeClient, timeout: Duration | None) -> dict[bytes, RecipeKey]:
    """Return the key prefix of each queue in the client's namespace, by the queue's name."""
    namespace = client.caller.name_prefix
    prefixes = {}
    # `recipe_prefix` puts braces around the name, unless the name has a hash tag.
    for start in (STEM + namespace, STEM + b"{" + namespace) if namespace else (STEM,):
        query = Query()
        query.range.key, query.range.range_end = start, prefix_end(start)
        query.range.keys_only = query.range.ignores_locks = True
        listing = Listing(client.caller, RecipeKey(start), b"\x00", timeout)
        async for page in listing.pages(query, b"", 0):
            for entry in page:
                name = untagged(entry.key[len(STEM) : -1])
                if entry.is_prefix and name.startswith(namespace):
                    prefixes[name.removeprefix(namespace)] = RecipeKey(entry.key)
    return prefixes


async def _summaries(
    client: RecipeClient, queues: Sequence[tuple[bytes, RecipeKey]], timeout: Duration | None
) -> list[QueueInfo]:
    outcomes = await asyncio.gather(
        *(Inspection(client, Keys(prefix), timeout).summary(name) for name, prefix in queues),
        return_exceptions=True,
    )
    if errors := [error for error in outcomes if isinstance(error, BaseException)]:
        raise first_error(errors)
    return [outcome for outcome in outcomes if isinstance(outcome, QueueInfo)]
