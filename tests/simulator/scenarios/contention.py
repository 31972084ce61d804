"""A writer that keeps changing the keys that a transaction reads."""

import asyncio

from kvorum import AsyncClient

KEYS = [f"key {number}" for number in range(8)]


async def write_until(over: asyncio.Event, kv: AsyncClient) -> int:
    """Write all keys repeatedly until `over` is set, and return the number of rounds."""
    count = 0
    while not over.is_set():
        count += 1
        await kv.put_many(dict.fromkeys(KEYS, str(count)))
    return count
