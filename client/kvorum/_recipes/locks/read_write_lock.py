"""A lock for many readers or one writer.

Readers and writers wait in one queue, in order of arrival. A reader waits only for the writers
ahead of it, and a writer waits for all clients ahead of it. New readers therefore wait behind a
waiting writer. Readers and writers use different key prefixes, so that a reader can list only the
writers.

A read lock cannot be upgraded to a write lock, because two upgrading readers would deadlock.
"""

from functools import partial

from kvorum._blocking import Blocking, factory
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.locks.admission import ADMITTED_SHARED_MAX
from kvorum._recipes.locks.lock import BlockingLock, Lock
from kvorum._recipes.locks.wait_queue import WaitQueue
from kvorum._types import Bytes


class ReadWriteLock:
    """A distributed lock for many readers or one writer.

    Created by `AsyncClient.read_write_lock`; do not construct it directly. Tasks can share it,
    because `read` and `write` return a new `Lock` each time.

    Do not request a second lock while holding one. That cannot succeed if either lock is a write
    lock. With two read locks, the task deadlocks if a writer has started to wait in the meantime.

    Example::

        catalog = kv.read_write_lock("catalog", ttl=10)
        async with catalog.write():
            await kv.put_many({"price/tea": "3", "price/coffee": "4"})

        async def count_prices():
            async with catalog.read():
                return await kv.count(prefix="price/")

        assert await asyncio.gather(count_prices(), count_prices()) == [2, 2]
    """

    def __init__(self, client: RecipeClient, name: Bytes, options: partial[Lock]) -> None:
        self._client = client
        self._name = name
        self._options = options
        prefix = client.prefix_of("read_write_lock", name)
        self._readers, self._writers = prefix + b"read/", prefix + b"write/"

    def __repr__(self) -> str:
        return f"<ReadWriteLock {self._name!r}>"

    def read(self) -> Lock:
        """Create a lock that is shared with other readers.

        Returns:
            A `Lock` to acquire with `async with`.

        Example::

            async with kv.read_write_lock("prices").read():
                assert await kv.get("price/tea") is None
        """
        queue = WaitQueue(
            self._client, self._readers, [self._writers], admitted_max=ADMITTED_SHARED_MAX
        )
        return self._options(queue, f"the read lock {self._name!r}", is_exclusive=False)

    def write(self) -> Lock:
        """Create a lock that excludes all readers and other writers.

        Returns:
            A `Lock` to acquire with `async with`.

        Example::

            async with kv.read_write_lock("prices").write():
                await kv.put("price/tea", "3")
        """
        queue = WaitQueue(self._client, self._writers, [self._writers, self._readers])
        return self._options(queue, f"the write lock {self._name!r}")


class BlockingReadWriteLock(Blocking[ReadWriteLock]):
    """Blocking version of `ReadWriteLock`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    read = factory(ReadWriteLock.read, BlockingLock)
    write = factory(ReadWriteLock.write, BlockingLock)
