"""The ways in which Python programs hold a lock, for the blocking and the asyncio client.

An idiom is a function of a lock and a body. It calls `body(holding)` while it holds the lock, where
`holding` is the value that the body passes to fenced writes.
"""

import asyncio
import contextvars
import functools
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager

from kvorum import unfenced
from tests.lock_model.properties import is_owned, read_properties


def transparent(function):
    """Wrap `function` as a logging decorator does, which hides that it is async."""
    return functools.wraps(function)(lambda: function())


class Pool:
    """Runs each call in a new context on the thread that became idle last, as FastAPI does."""

    def __init__(self):
        self._idle = []

    def run(self, function, *arguments):
        try:
            thread = self._idle.pop()
        except IndexError:
            thread = ThreadPoolExecutor(1)
        try:
            return thread.submit(contextvars.Context().run, function, *arguments).result()
        finally:
            self._idle.append(thread)

    def close(self):
        for thread in self._idle:
            thread.shutdown()


class BlockingIdioms:
    def __init__(self):
        self.pool = Pool()

    def block(self, lock, body):
        with lock:
            body(lock)

    def target(self, lock, body):
        with lock as entered:
            body(entered)

    def stack(self, lock, body):
        with ExitStack() as stack:
            body(stack.enter_context(lock))

    def decorator(self, lock, body):
        lock(body)(lock)

    def manager(self, lock, body):
        @contextmanager
        def locked():
            with lock as entered:
                yield entered

        with locked() as entered:
            body(entered)

    def explicit(self, lock, body):
        lock.acquire()
        try:
            body(lock)
        finally:
            lock.release()

    def after_reading(self, lock, body):
        read_properties(lock)
        self.explicit(lock, body)

    def by_token(self, lock, body):
        token = lock.acquire()
        try:
            body(lock)
        finally:
            self.pool.run(lock.release, token)

    def all_of(self, lock, body):
        all(each.acquire() for each in [lock])
        try:
            body(lock)
        finally:
            lock.release()

    def release_if_owned(self, lock, body):
        try:
            with unfenced():  # a skipped release would leave the pool's thread fenced
                lock.acquire(timeout=600)
            body(lock)
        finally:
            if is_owned(lock):
                lock.release()

    def block_dependency(self, lock, body):
        def dependency():
            with lock as entered:
                yield entered

        self._serve(dependency, body)

    def stack_dependency(self, lock, body):
        def dependency():
            with ExitStack() as stack:
                yield stack.enter_context(lock).fence

        self._serve(dependency, body)

    def explicit_dependency(self, lock, body):
        def dependency():
            lock.acquire()
            try:
                yield lock.fence
            finally:
                lock.release()

        self._serve(dependency, body)

    def _serve(self, dependency, body):
        manager = contextmanager(dependency)()
        holding = self.pool.run(manager.__enter__)
        with ExitStack() as stack:
            stack.push(functools.partial(self.pool.run, manager.__exit__))
            body(holding)


class AsyncIdioms:
    async def block(self, lock, body):
        async with lock:
            await body(lock)

    async def target(self, lock, body):
        async with lock as entered:
            await body(entered)

    async def stack(self, lock, body):
        async with AsyncExitStack() as stack:
            await body(await stack.enter_async_context(lock))

    async def decorator(self, lock, body):
        await lock(body)(lock)

    async def manager(self, lock, body):
        @asynccontextmanager
        async def locked():
            async with lock as entered:
                yield entered

        async with locked() as entered:
            await body(entered)

    async def explicit(self, lock, body):
        await lock.acquire()
        try:
            await body(lock)
        finally:
            await lock.release()

    async def after_reading(self, lock, body):
        read_properties(lock)
        await self.explicit(lock, body)

    async def by_token(self, lock, body):
        token = await lock.acquire()
        try:
            await body(lock)
        finally:
            await asyncio.create_task(lock.release(token), context=contextvars.Context())

    async def all_of(self, lock, body):
        async def tokens():
            yield await lock.acquire()

        assert [token async for token in tokens()]
        try:
            await body(lock)
        finally:
            await lock.release()

    async def release_if_owned(self, lock, body):
        try:
            with unfenced():
                await lock.acquire(timeout=600)
            await body(lock)
        finally:
            if is_owned(lock):
                await lock.release()

    async def block_dependency(self, lock, body):
        async def dependency():
            async with lock as entered:
                yield entered

        await self._serve(dependency, body)

    async def stack_dependency(self, lock, body):
        async def dependency():
            async with AsyncExitStack() as stack:
                yield (await stack.enter_async_context(lock)).fence

        await self._serve(dependency, body)

    async def explicit_dependency(self, lock, body):
        async def dependency():
            await lock.acquire()
            try:
                yield lock.fence
            finally:
                await lock.release()

        await self._serve(dependency, body)

    async def _serve(self, dependency, body):
        """Enter and exit `dependency` in separate tasks, as pytest-asyncio does with fixtures."""
        manager = asynccontextmanager(dependency)()
        holding = await asyncio.create_task(manager.__aenter__())
        async with AsyncExitStack() as stack:
            stack.push_async_exit(lambda *error: asyncio.create_task(manager.__aexit__(*error)))
            await body(holding)


JOB_IDIOMS = ("block", "target", "manager", "stack", "block_dependency", "stack_dependency")
BLOCK_IDIOMS = (*JOB_IDIOMS, "decorator")
"""The idioms that raise on exit if the lock was lost."""
STATEMENT_IDIOMS = ("block", "target", "manager", "block_dependency", "decorator")
"""The idioms whose hold only an exit ends. The others count as an `acquire()`."""
FENCING_IDIOMS = ("block", "target", "manager", "stack", "decorator")
"""The idioms that enter the lock in the context of their body."""
ACQUIRE_IDIOMS = ("explicit", "after_reading", "by_token", "all_of")
"""The idioms that call `acquire()` in the context of their body."""
IDIOMS = (*BLOCK_IDIOMS, *ACQUIRE_IDIOMS, "release_if_owned", "explicit_dependency")
