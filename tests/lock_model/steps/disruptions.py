"""Steps that interrupt callers, replace their event loop or pause the node."""

import asyncio
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from itertools import repeat

from kvorum import DeadlineExceeded, Unavailable
from tests.lock_model.harness import PATIENCE, TTL
from tests.lock_model.idioms import JOB_IDIOMS, transparent
from tests.lock_model.runtimes import Tasks, resolved
from tests.lock_model.steps.callers import drain
from tests.lock_model.violation import require

OUTAGES = (Unavailable, DeadlineExceeded)
OUTAGE_TIMEOUT = 0.5
OUTAGE_CALLERS = 80
"""Enough callers to exceed `PATIENCE` if they fail one after another."""


def interrupt(harness):
    idiom = harness.random.choice(("block", "decorator"))
    point = harness.random.randrange(1, 250)
    done = harness.runtime.interrupt(idiom, harness.choose_lock(harness.choose_mode()), point)
    require(harness.finished(done).result(), "an interrupt is swallowed")
    # The node may not have applied the grant yet, and its revocation follows it.
    harness.until(lambda: not harness.requests.connections.background_calls, "a call hangs")


def decorate_deferred_body(harness):
    lock = harness.choose_lock("write")

    async def coroutine():
        return lock.held

    def generator():
        yield lock.held

    def enter():
        with lock(contextmanager(generator))() as is_held:
            return is_held

    uses = (
        enter,
        lambda: asyncio.run(lock(transparent(coroutine))()),
        lambda: all(lock(transparent(generator))()),
    )
    with suppress(TypeError):
        require(harness.call(harness.random.choice(uses)), "a decorated body runs without the lock")


def restart_loop(harness):
    drain(harness)
    harness.runtime.close()
    harness.runtime = Tasks()


def abandon_loop(harness):
    """End `asyncio.run` while callers hold the lock or wait for it, which cancels them all."""
    harness.flush()
    harness.runtime.close()
    harness.runtime = Tasks()
    harness.model.queue.clear()
    harness.model.lost.clear()
    harness.model.obstructed.clear()


async def await_renewal(harness, lock):
    """Return when a renewal has found that the lease of `lock` is revoked."""
    waiting = asyncio.create_task(lock.lost.wait())
    await asyncio.sleep(0)
    harness.skipped_seconds += TTL / 2  # the renewal is due
    await waiting


def hold_across_loops(harness):
    lock = harness.choose_lock("write")

    async def acquire():
        await lock.acquire()
        with suppress(TimeoutError):
            await asyncio.wait_for(lock.lost.wait(), 0.001)

    async def lose():
        await await_renewal(harness, lock)
        await lock.release()

    harness.call(acquire)
    harness.runtime.close()
    harness.runtime = Tasks()
    harness.revoke(harness.leases())
    harness.call(lose)


def outage(harness):
    """Pause the node. New callers must fail together, and earlier ones are unaffected."""
    (node,) = harness.cluster.nodes
    harness.flush()
    harness.requests.timeout = OUTAGE_TIMEOUT
    node.pause()
    try:
        idioms = harness.random.choices(JOB_IDIOMS, k=OUTAGE_CALLERS)
        locks = [harness.choose_unacquired("write") for _ in idioms]
        calls = list(map(harness.runtime.hold, idioms, locks, repeat(resolved)))
        require(not wait(calls, harness.patience).not_done, "an outage outlasts the deadline")
    finally:
        harness.requests.timeout = PATIENCE
        node.resume()
    for idiom, lock, call in zip(idioms, locks, calls, strict=True):
        error = call.exception()
        is_expected = isinstance(error, OUTAGES) or harness.is_race_of_acquires(idiom, lock, error)
        require(is_expected, f"an outage raises {type(error).__name__}")
    # The node now applies the requests that timed out. Their leases would expire.
    harness.flush()
    harness.call(lambda: harness.kv.increment(harness.key, 0))
    harness.revoke(harness.unknown_leases())
