"""Steps in which a holder, or its child, uses the lock."""

import asyncio
from contextlib import suppress
from contextvars import copy_context

from kvorum import LeaseLost, LockLost
from tests.lock_model.properties import read_properties
from tests.lock_model.runtimes import resolved
from tests.lock_model.violation import require

RESUMABLE = ("block", "target", "stack", "decorator")
"""The idioms whose bodies may release the lock and acquire it again."""
WRAPPERS = {
    "direct": resolved,
    "wait_for": lambda call: asyncio.wait_for(call, 600),
    "shield": asyncio.shield,
}


def inspect(harness, caller):
    is_lost = caller in harness.model.lost
    tokens = harness.tokens()

    async def check(lock):
        require(is_lost or not lock.lost.is_set(), "a holder sees the loss of another")
        if harness.is_lock:
            require(is_lost or (lock.held and lock.owned), "a holder does not own its lock")
            expected = None if is_lost else caller.lease
            require(tokens.get(lock.token) == expected, "a caller gets the token of another")

    harness.call_in(caller, check)


def read_in_body(harness, caller):
    async def read(_):
        read_properties(caller.lock)

    caller.may_skip_release |= caller in harness.model.lost
    harness.call_in(caller, read)


def inspect_target(harness, caller):
    """Use the target of a block in an unrelated thread."""

    async def identify(lock):
        return lock, lock.token

    target, token = harness.call_in(caller, identify)
    require(target.token == token, "a block's helper gets the token of another")


def inspect_in_child(harness, caller):
    """Use the lock in a thread or task with a copy of the holder's context."""
    lock = caller.lock
    inner = harness.choose_lock(caller.mode)
    is_free = harness.model.admits(caller.mode, harness.model.queue)

    async def identify(_):
        return copy_context(), lock.token

    async def check():
        require(lock.held and lock.token == token, "a child gets the token of another")
        require(not lock.owned, "a child owns the lock of its parent")
        acquired = await resolved(inner.acquire(blocking=False))
        require(acquired != token, "a child re-enters the lock of its parent")
        require(bool(acquired) == is_free, "a try has the wrong result")
        if acquired:
            await resolved(inner.release())

    context, token = harness.call_in(caller, identify)
    harness.finished(harness.runtime.spawn(context, check)).result()


def reenter(harness, caller):
    inner = harness.choose_lock(caller.mode)

    async def enter_again(outer):
        token = outer.token
        require(await resolved(inner.acquire()) == token, "a re-entry has another token")
        await resolved(inner.release())

    done = harness.finished(caller.body.run(enter_again))
    if not (caller in harness.model.lost and isinstance(done.exception(), LockLost)):
        done.result()


def await_loss(harness, caller):
    async def write_and_wait(lock):
        with suppress(LeaseLost):
            await resolved(harness.kv.put(harness.key, "-1000", holding=lock))
        await resolved(lock.lost.wait())
        require(lock.remaining == 0, "a lost lock has time remaining")

    harness.call_in(caller, write_and_wait)


def release_and_acquire(harness, caller):
    """Release the lock inside a block, and join the end of the queue."""
    ways = harness.random.choices(list(WRAPPERS) if harness.is_async else ["direct"], k=2)
    harness.note(f"release: {ways[0]}, acquire: {ways[1]}")
    releasing, acquiring = (WRAPPERS[way] for way in ways)
    harness.call_in(caller, lambda lock: releasing(lock.release()))
    harness.model.queue.remove(caller)
    harness.model.lost.append(caller)  # its body must end if the check fails
    harness.check_queue()
    harness.model.lost.remove(caller)
    caller.lease, caller.balance, caller.resumed_through = 0, None, ways[1]
    caller.body.entered = caller.body.run(lambda lock: acquiring(lock.acquire()))
    harness.model.queue.append(caller)
    harness.find_lease(caller)
