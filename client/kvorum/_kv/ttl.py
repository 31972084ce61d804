"""Read a key together with its remaining TTL, which is stored in its lease."""

from kvorum._core.results import GET, LEASE
from kvorum._kv.base import ClientBase
from kvorum._types import Duration, Item
from kvorum_proto.command_pb2 import Get, LeaseQuery, Query


async def get_with_ttl(
    client: ClientBase, key: bytes, timeout: Duration | None = None
) -> tuple[Item | None, float | None]:
    """Return the item of `key`, and the seconds until it expires, or None if it has no lease."""
    caller = client._caller
    table, timeout = await caller.connect("get", timeout)
    # Each partition has its own copy of a lease, and only the copy in the key's partition counts.
    route = caller.route(table, key, stale=False)
    with caller.countdown(timeout) as countdown:

        async def get() -> Item | None:
            return await caller.query(route, Query(get=Get(key=key)), GET, countdown.remaining)

        item = await get()
        while item is not None and (lease := item.lease):
            query = Query(lease=LeaseQuery(lease=lease))
            info, _ = await caller.query(route, query, LEASE, countdown.remaining)
            seconds = 0.0 if info is None or info.ending else info.remaining
            # A private lease ends when its key is deleted or gets another TTL, so it is current.
            if info is not None and info.private:
                return item, seconds
            # Otherwise the key may have left the lease between the two requests.
            item = await get()
            if item is not None and item.lease == lease:
                return item, seconds
    return item, None
