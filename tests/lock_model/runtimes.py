"""Run the callers of a generated program in threads or tasks, one step at a time.

A step is a coroutine function, so that both clients share it. With the blocking client it never
suspends, and runs without an event loop.
"""

import asyncio
import inspect
import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack

from tests.lock_model.idioms import AsyncIdioms, BlockingIdioms
from tests.unit.client.interrupts import Interrupt

THREADS_MAX = 128


class OwnError(Exception):
    """An exception of the application, raised by a body or a signal handler."""


async def resolved(value):
    """Return the result of a method of either client."""
    return await value if inspect.isawaitable(value) else value


async def _complete(function):
    return await resolved(function())


def run_without_loop(step, *arguments):
    try:
        step(*arguments).send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a step of the blocking client suspended")


class Body:
    """The code under a lock. It runs the steps that it receives until `end` is called."""

    def __init__(self, inbox, send):
        self.entered = Future()
        self._inbox = inbox
        self._send = send

    def run(self, step):
        """Run `step(holding)` in the holder, and return a future of the result."""
        result = Future()
        self._send((step, result))
        return result

    def end(self, error=None):
        self._send(error)

    async def serve(self, holding):
        self.entered.set_result(None)
        while (message := await resolved(self._inbox.get())) is not None:
            if isinstance(message, Exception):
                raise message
            step, result = message
            try:
                result.set_result(await step(holding))
            except Exception as error:  # noqa: BLE001 - the program checks it
                result.set_exception(error)


class Threads:
    """Runs callers of the blocking client on a pool, whose threads keep their contexts."""

    def __init__(self):
        self._idioms = BlockingIdioms()
        self._pool = ThreadPoolExecutor(THREADS_MAX)

    def new_body(self):
        inbox = queue.SimpleQueue()
        return Body(inbox, inbox.put)

    def run(self, step):
        return self._pool.submit(run_without_loop, step)

    def spawn(self, context, function):
        """Call `function` in a new thread with a copy of `context`, and return a future."""
        result = Future()

        def run():
            try:
                result.set_result(context.copy().run(run_without_loop, _complete, function))
            except Exception as error:  # noqa: BLE001 - the program checks it
                result.set_exception(error)

        threading.Thread(target=run).start()
        return result

    def enter(self, lock):
        stack = ExitStack()
        return stack.enter_context(lock), stack.close

    def transaction(self, kv, fill, holding):
        with kv.transaction(holding=holding) as transaction:
            fill(transaction)

    def run_transaction(self, kv, fill, holding):
        kv.run_transaction(fill, holding=holding)

    async def in_transaction(self, kv, step):
        with kv.transaction() as transaction:
            await step(transaction)

    async def paused_transaction(self, kv, key, pause):
        with kv.transaction() as transaction:
            transaction.put(key, "")
            await pause(None)

    def nest(self, idiom, lock, step):
        """Run `step` under `lock` in the current thread."""
        getattr(self._idioms, idiom)(lock, lambda holding: run_without_loop(step, holding))

    def hold(self, idiom, lock, step):
        """Start a caller that runs `step` under `lock`, and return its future."""
        return self._pool.submit(self.nest, idiom, lock, step)

    def interrupt(self, idiom, lock, point):
        """Start a caller that gets a signal at `point`. Its result is whether that was reported."""

        def handler():
            raise OwnError

        def call():
            interrupt = Interrupt(handler, point, twice=False)
            try:
                with interrupt:
                    getattr(self._idioms, idiom)(lock, lambda holding: None)
            except OwnError:
                return True
            return not interrupt.location

        return self._pool.submit(call)

    def close(self):
        self._pool.shutdown()
        self._idioms.pool.close()


class Tasks:
    """Runs callers of the asyncio client in one `asyncio.run`."""

    def __init__(self):
        self._idioms = AsyncIdioms()
        self._stop = Future()
        started = Future()

        async def main():
            started.set_result(asyncio.get_running_loop())
            await asyncio.wrap_future(self._stop)

        self._thread = threading.Thread(target=lambda: asyncio.run(main()))
        self._thread.start()
        self.loop = started.result()

    def new_body(self):
        inbox = asyncio.Queue()
        return Body(inbox, lambda item: self.loop.call_soon_threadsafe(inbox.put_nowait, item))

    def run(self, step):
        return asyncio.run_coroutine_threadsafe(step(), self.loop)

    def spawn(self, context, function):
        async def run():
            return await asyncio.create_task(_complete(function), context=context.copy())

        return self.run(run)

    async def enter(self, lock):
        stack = AsyncExitStack()
        return await stack.enter_async_context(lock), stack.aclose

    async def transaction(self, kv, fill, holding):
        async with kv.transaction(holding=holding) as transaction:
            fill(transaction)

    async def run_transaction(self, kv, fill, holding):
        async def function(transaction):
            fill(transaction)

        await kv.run_transaction(function, holding=holding)

    async def in_transaction(self, kv, step):
        async with kv.transaction() as transaction:
            await step(transaction)

    async def paused_transaction(self, kv, key, pause):
        async with kv.transaction() as transaction:
            transaction.put(key, "")
            await pause(None)

    def nest(self, idiom, lock, step):
        return getattr(self._idioms, idiom)(lock, step)

    def hold(self, idiom, lock, step):
        return self.run(lambda: self.nest(idiom, lock, step))

    def interrupt(self, idiom, lock, point):
        """Start a caller that is cancelled after `point` iterations of the event loop."""

        async def call():
            task = asyncio.create_task(getattr(self._idioms, idiom)(lock, resolved))
            for _ in range(point):
                await asyncio.sleep(0)
            was_running = task.cancel()
            await asyncio.wait([task])
            return task.cancelled() if was_running else task.exception() is None

        return self.run(call)

    def close(self):
        self._stop.set_result(None)
        self._thread.join()
