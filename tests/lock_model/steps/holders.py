"""Steps in which a holder, or its child, uses the lock."""

import asyncio
from contextvars import copy_context

from kvorum import LockLost
from tests.lock_model.idioms import BLOCK_IDIOMS, FENCING_IDIOMS
from tests.lock_model.properties import is_owned, read_properties
from tests.lock_model.remedies import is_documented, rejected
from tests.lock_model.runtimes import resolved
from tests.lock_model.steps.callers import clearing_obstacle, notice_loss
from tests.lock_model.violation import require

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

    if caller in harness.model.lost and caller.is_owner and caller.idiom not in BLOCK_IDIOMS:
        notice_loss(harness, caller)
        with clearing_obstacle(harness, caller):
            harness.call_in(caller, read)
            caller.is_disowned = True
    else:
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
    inner = harness.choose_unacquired(caller.mode)
    is_free = harness.model.admits(caller.mode, harness.model.queue)

    async def identify(_):
        return copy_context(), lock.token

    async def check():
        require(lock.held and lock.token == token, "a child gets the token of another")
        require(not is_owned(lock), "a child owns the lock of its parent")
        acquired = await resolved(inner.acquire(blocking=False))
        require(acquired != token, "a child re-enters the lock of its parent")
        require(bool(acquired) == is_free, "a try has the wrong result")
        if acquired:
            await resolved(inner.release())

    context, token = harness.call_in(caller, identify)
    harness.finished(harness.runtime.spawn(context, check)).result()


def reenter(harness, caller):
    inner = harness.choose_unacquired(caller.mode)
    idiom = harness.random.choice(("explicit", "by_token", *FENCING_IDIOMS))
    harness.note(idiom)
    tokens = []

    async def identify(lock):
        tokens.append(lock.token)

    async def enter_again(outer):
        await identify(outer)
        await resolved(harness.runtime.nest(idiom, inner, identify))

    is_lost = caller in harness.model.lost
    if is_lost and not caller.is_statement:  # it would be a new acquisition, as in the scripts
        return
    error = harness.finished(caller.body.run(enter_again)).exception()
    if not caller.is_statement:
        require(is_documented(error, "re-entry"), "an acquire() is re-entered")
    elif not (is_lost and isinstance(error, LockLost)):
        require(error is None, f"a re-entry fails with {type(error).__name__}")
        require(tokens[0] == tokens[1], "a re-entry has another token")


def wait_for_own_block(harness, caller):
    inner = harness.choose_unacquired(harness.choose_mode())
    idiom = harness.random.choice(("explicit", *FENCING_IDIOMS))
    with rejected("nested block", "a block enters its own lock"):
        harness.call_in(caller, lambda _: resolved(harness.runtime.nest(idiom, inner, resolved)))


def await_loss(harness, caller):
    async def wait(lock):
        await resolved(lock.lost.wait())
        require(lock.remaining == 0, "a lost lock has time remaining")

    notice_loss(harness, caller)
    harness.call_in(caller, wait)


def release_in_block(harness, caller):
    wrap = WRAPPERS[harness.random.choice(list(WRAPPERS)) if harness.is_async else "direct"]
    with rejected("release of a block", "a release ends a block"):
        harness.call_in(caller, lambda lock: wrap(lock.release()))
