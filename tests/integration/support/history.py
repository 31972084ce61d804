"""Clients that record their operations, so that real nodes can be checked for linearizability.

The history has the simulator's format. Times are nanoseconds on this process's clock, which all
clients share. Each key is checked separately, because not every SDK result has a revision. An
operation that raises has an unknown outcome unless its error guarantees that it had no effect.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial

from kvorum import AsyncClient, KvorumError, UnknownOutcome
from tests.simulator.checks.linearizability import NEVER, Call, check_keys
from tests.simulator.checks.operations import (
    Found,
    Get,
    Increment,
    Incremented,
    Item,
    Operation,
    Outcome,
    Put,
    Written,
)

PAUSE_SECONDS = 0.002


class History:
    """The operations of all clients in one test."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.acknowledged = 0
        self.errors: list[KvorumError] = []
        """Errors that reached the clients after all retries by the SDK."""
        self.may_grow = asyncio.Event()
        """Clearing this event holds the clients."""
        self.may_grow.set()

    async def record(
        self, client: int, operation: Operation, run: Callable[[], Awaitable[Outcome]]
    ) -> None:
        """Run an operation and record its outcome."""
        begin = time.monotonic_ns()
        try:
            outcome = await run()
        except UnknownOutcome as error:
            self.errors.append(error)
            self.calls.append(Call(client, begin, NEVER, operation, None))
        except KvorumError as error:
            self.errors.append(error)
        else:
            self.calls.append(Call(client, begin, time.monotonic_ns(), operation, outcome))
            self.acknowledged += 1

    def check(self) -> None:
        """Assert that the history is linearizable."""
        verdict = check_keys(self.calls)
        assert verdict.linearizable, verdict.explanation or "the search was given up"


async def work(
    kv: AsyncClient,
    client: int,
    history: History,
    stop: asyncio.Event,
    pause: float = PAUSE_SECONDS,
) -> None:
    """Put, get and increment a few keys until `stop` is set. Every value written is unique."""
    randomness = random.Random(client)
    number = 0
    while not stop.is_set():
        number += 1
        key = b"register/%d" % randomness.randrange(4)
        counter = b"counter/%d" % randomness.randrange(2)
        value = b"%d/%d" % (client, number)
        match randomness.randrange(4):
            case 0:
                await history.record(client, Put(key, value), partial(_put, kv, key, value))
            case 1:
                await history.record(client, Increment(counter, 1), partial(_add, kv, counter))
            case _:
                await history.record(client, Get(key), partial(_get, kv, key))
        await asyncio.sleep(pause)
        await history.may_grow.wait()


@contextlib.asynccontextmanager
async def working(
    clients: Sequence[AsyncClient], history: History, pause: float = PAUSE_SECONDS
) -> AsyncIterator[None]:
    """Open `clients` and run `work` with each of them during the block."""
    stop = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        for kv in clients:
            await stack.enter_async_context(kv)
        workers = [
            asyncio.create_task(work(kv, n, history, stop, pause)) for n, kv in enumerate(clients)
        ]
        try:
            yield
        finally:
            stop.set()
            await asyncio.gather(*workers)


async def _put(kv: AsyncClient, key: bytes, value: bytes) -> Outcome:
    return Written((await kv.put(key, value)).revision)


async def _add(kv: AsyncClient, key: bytes) -> Outcome:
    return Incremented(0, await kv.increment(key))


async def _get(kv: AsyncClient, key: bytes) -> Outcome:
    item = await kv.get(key)
    if item is None:
        return Found(0, ())
    found = Item(item.key, item.value, item.create_revision, item.mod_revision, item.version)
    return Found(item.mod_revision, (found,))
