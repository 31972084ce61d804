"""Lists and watches keys by prefix: ``/v1/kv`` and ``/v1/watch``."""

import json
from collections.abc import AsyncIterator, Mapping
from functools import partial
from typing import Final
from urllib.parse import urlencode

from aiohttp import web

from kvorum import Compacted, FutureRevision, InvalidRequest, Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.api.backend.limits import PAGE_BYTES
from kvorum_server.api.backend.open_streams import OpenStreams
from kvorum_server.api.backend.request_rules import DEFAULT_SECONDS
from kvorum_server.api.backend.sdk import range_of
from kvorum_server.api.backend.subscription import (
    EventEncoder,
)
from kvorum_server.api.backend.watch_call import serve_watch
from kvorum_server.api.rest.call import RestCall
from kvorum_server.api.rest.events import (
    EventOutput,
    encode_events,
    encode_existing,
    parse_event_id,
)
from kvorum_server.api.rest.items import encode_item
from kvorum_server.api.rest.urls import proxy_prefix
from kvorum_server.types import TO_THE_END

WATCH_PATH: Final = "/v1/watch"
LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 1000


class Ranges:
    def __init__(self, streams: OpenStreams) -> None:
        self._streams = streams
        self._encoder = EventEncoder(encode_events)

    async def list_keys(self, call: RestCall) -> web.StreamResponse:
        """Respond with one page of the keys that have a prefix, and the URL of the next page."""
        parameters = call.parameters
        backend = call.backend
        prefix = parameters.key("prefix") or b""
        after = parameters.key("after")
        limit = parameters.integer("limit", LIMIT_DEFAULT, LIMIT_MAX)
        keys_only = parameters.flag("keys_only")
        max_staleness = parameters.seconds("max_staleness")
        start, end = range_of(None, None, prefix)
        if after and not after.startswith(prefix):
            raise InvalidRequest(
                "the query parameter 'after' must start with the value of 'prefix'; "
                "pass the last key of the previous page"
            )
        with backend.count_scan():
            groups = (await call.client.caller.table("scan", None)).groups_of_range(start, end)
            source = (groups, max_staleness is not None)
            own_slots, node_slots = backend.limits.page_slots(backend.connection, source)
            async with own_slots, node_slots:
                if after:
                    start = after + b"\0"
                scan = call.client.scan(
                    start=start,
                    end=None if end == TO_THE_END else end,
                    limit=limit + 1,
                    keys_only=keys_only,
                    max_staleness=max_staleness,
                )
                items, has_more = await _first_page(scan, limit)
        listed = ",".join([encode_item(item, has_value=not keys_only) for item in items])
        members = [f'"items":[{listed}]']
        if has_more:
            query = {"prefix": prefix, "after": items[-1].key, "limit": limit}
            if max_staleness is not None:
                query["max_staleness"] = parameters.key("max_staleness")
            flag = "&keys_only=true" if keys_only else ""
            base = proxy_prefix(call.request.headers.get("X-Forwarded-Prefix", ""))
            url = f"{base}/v1/kv?{urlencode(query, safe='/')}{flag}"
            members.append(f'"next":{json.dumps(url)}')
        body = f"{{{','.join(members)}}}\n".encode()
        # Free the items before waiting for the client, because the memory limit counts only the
        # body.
        del scan, items, listed, members
        return await call.exchange.respond(body, {"Content-Type": "application/json"})

    async def watch(self, call: RestCall) -> web.StreamResponse:
        """Stream the changes to a key or prefix as server-sent events. This never returns: it
        raises the error that ends the watch, or is cancelled when the client disconnects.
        """
        serve = partial(self._watch, call)
        await self._streams.run_endless(
            WATCH_PATH, call.backend.remote, call.backend.identity, serve
        )
        raise AssertionError("a watch ends only with an error")

    async def _watch(self, call: RestCall) -> None:
        parameters = call.parameters
        key = parameters.key("key")
        prefix = parameters.key("prefix")
        if (key is None) == (prefix is None) or key == b"":
            raise InvalidRequest("a watch needs either ?key=KEY or ?prefix=PREFIX, but not both")
        # A reconnecting EventSource repeats its first URL, so the header takes precedence.
        given_id = (parameters.key("last_event_id") or b"").decode(errors="replace")
        last_id = call.request.headers.get("Last-Event-ID") or given_id
        resume = parse_event_id(last_id) if last_id else {}
        start: dict[int, int] | int
        if resume:
            start = {group: revision for group, (revision, _) in resume.items()}
        else:
            start = parameters.integer("from_revision")
        sends_existing = parameters.flag("present") and not resume
        watch = call.client.watch(key, prefix=prefix, from_revision=start)
        table = await call.client.caller.table("watch", None)

        async def on_start(wanted: WatchCreate, starts: Mapping[int, int]) -> None:
            if start:
                await _check_history(call, wanted, starts)
            call.exchange.start_events()

        def post_existing(page: list[wire.Item]) -> None:
            call.exchange.post(encode_existing(page))

        await serve_watch(
            call.backend,
            watch,
            EventOutput(call.exchange, table.group_of),
            self._encoder,
            on_start=on_start,
            post_existing=post_existing if sends_existing else None,
            seen={group: count for group, (_, count) in resume.items()},
        )


async def _first_page(scan: AsyncIterator[Item], limit: int) -> tuple[list[Item], bool]:
    """Return up to `limit` items or about PAGE_BYTES from `scan`, and whether more items follow."""
    items: list[Item] = []
    size = 0
    async for item in scan:
        if len(items) == limit or size >= PAGE_BYTES:
            return items, True
        items.append(item)
        size += len(item.key) + len(item.value)
    return items, False


async def _check_history(call: RestCall, wanted: WatchCreate, starts: Mapping[int, int]) -> None:
    """Raise Compacted if a revision in `starts` is too old, or PermissionDenied if the user may not
    read the range of `wanted`.

    These errors must be found before the response starts, so that the HTTP status reports them.
    Otherwise a browser's EventSource would reconnect forever.
    """
    for group, revision in starts.items():
        query = wire.Query()
        query.range.key, query.range.range_end = wanted.key, wanted.range_end
        # The changes of a revision are available only while the revision before it is readable.
        query.range.revision = max(revision - 1, 1)
        query.range.limit = 1
        query.range.keys_only = True
        try:
            await call.backend.query(group, query, DEFAULT_SECONDS)
        except FutureRevision:
            pass  # a watch may start at a future revision
        except Compacted as error:
            oldest = error.oldest_revision + 1
            message = f"revision {revision} was compacted; the oldest available is {oldest}"
            raise Compacted(message, oldest) from None
