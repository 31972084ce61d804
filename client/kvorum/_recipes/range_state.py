"""Read and watch a small range of keys in one partition, such as the wait queue of a lock."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Any

from kvorum._core.results import RANGE
from kvorum._errors import Compacted, DeadlineExceeded, Unavailable
from kvorum._kv.key_value import KeyValue
from kvorum._kv.watch import Watch
from kvorum._operations import RecipeKey, prefix_end
from kvorum._types import Duration
from kvorum_proto.command_pb2 import Query

PAUSE_SECONDS = 0.05


class RangeState(dict[bytes, bytes]):
    """The keys and values of a range at `revision`."""

    revision = 0
    is_partial = False
    """Whether more changes of `revision` have arrived, so that the cluster never had this state."""


async def read_state(
    client: KeyValue,
    prefix: RecipeKey,
    *,
    limit: int = 0,
    timeout: Duration | None = None,
) -> RangeState:
    """Read up to `limit` keys under `prefix` at one revision; 0 means no limit."""
    while True:
        with suppress(Compacted):  # compacted between two pages; restart
            return await _read(client, prefix, limit, timeout)


async def _read(
    client: KeyValue,
    prefix: RecipeKey,
    limit: int,
    timeout: Duration | None,
) -> RangeState:
    caller = client._caller
    table, timeout = await caller.connect("scan", timeout)
    route = caller.route(table, prefix)
    state = RangeState()
    start: bytes = prefix
    while True:
        query = Query()
        read = query.range
        read.key, read.range_end = start, prefix_end(prefix)
        read.revision = state.revision
        read.limit = limit - len(state) if limit else 0
        read.allows_short_page = True
        page = await caller.query(route, query, RANGE, timeout)
        state.revision = state.revision or page.revision
        for item in page.items:
            state[item.key] = item.value
        if not page.more or 0 < limit <= len(state):
            return state
        start = page.next_key


async def watch_states(
    client: KeyValue,
    prefix: RecipeKey,
    *,
    limit: int = 0,
    on_outage: Callable[[], None] | None = None,
) -> AsyncGenerator[RangeState]:
    """Yield a dict of the keys and values under `prefix`, initially and after each change.

    The keys are read at one revision. A watch then applies each change to the dict, in place and in
    order. If a compaction interrupts the watch, the keys are read into a new dict, and the
    intermediate states are skipped.

    If `limit` is not 0, at most `limit` keys are read, so a dict of that size may be incomplete.
    The caller must close the iterator, so that the watch ends.

    Only the first read can fail in an outage. With `on_outage`, call that and keep trying instead.
    """
    try:
        state = await read_state(client, prefix, limit=limit)
    except Unavailable, DeadlineExceeded:
        if on_outage is None:
            raise
        on_outage()
        state = await _reread(client, prefix, limit)
    while True:
        yield state
        with suppress(Compacted):
            begin = state.revision + 1
            async with _watch(client, prefix, prefix_end(prefix), from_revision=begin) as watch:
                async for event in watch:
                    if event.kind == "delete":
                        state.pop(event.key, None)
                    else:
                        state[event.key] = event.value
                    state.revision = event.revision
                    state.is_partial = watch._has_buffered(event.revision)
                    yield state
        state = await _reread(client, prefix, limit)


def _watch(client: KeyValue, start: bytes, end: bytes, **options: Any) -> Watch:
    watch = client.watch(start=RecipeKey(start), end=RecipeKey(end), **options)
    # A node that lags behind its leader would delay the waiter.
    watch.checks_silence = True
    return watch


async def _reread(client: KeyValue, prefix: RecipeKey, limit: int) -> RangeState:
    """Read the keys under `prefix` again, and retry during outages such as leader elections."""
    while True:
        with suppress(Unavailable, DeadlineExceeded):
            return await read_state(client, prefix, limit=limit)
        await asyncio.sleep(PAUSE_SECONDS)
