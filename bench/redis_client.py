"""The connection to Redis: redis-py's asyncio client with hiredis.

It uses one connection per command in flight. Redis has no compare-and-set command, so a server-side
script provides it. redis-py is not installed for the tests, so it is imported when a client
connects.
"""

import importlib
from typing import Any

from bench.load import Mismatch

CONNECTIONS_MAX = 10_000
"""The Redis server's limit. With redis-py's default of 100, further commands would fail."""
REPLACE = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2])
return 1
"""


class RedisConnection:
    """One client with its pool of connections."""

    def __init__(self, endpoint: str) -> None:
        redis: Any = importlib.import_module("redis.asyncio")
        errors: Any = importlib.import_module("redis.exceptions")
        self.counted_errors: tuple[type[Exception], ...] = (errors.RedisError, Mismatch)
        self._client = redis.from_url(f"redis://{endpoint}", max_connections=CONNECTIONS_MAX)
        self._replace = self._client.register_script(REPLACE)
        self.put, self.get = self._client.set, self._client.get
        self.increment, self.put_many = self._client.incr, self._client.mset

    async def replace(self, key: bytes, old: bytes, new: bytes, /) -> object:
        if not await self._replace(keys=[key], args=[old, new]):
            raise Mismatch(key)
        return None

    async def close(self) -> None:
        await self._client.aclose()
