"""Steps in which one thread or task releases a lock that another has acquired."""

import warnings
from contextlib import contextmanager, nullcontext
from contextvars import Context
from functools import partial

from kvorum import InvalidRequest
from tests.lock_model.idioms import STATEMENT_IDIOMS
from tests.lock_model.runtimes import resolved
from tests.lock_model.violation import Violation, require


@contextmanager
def rejected(violation):
    try:
        yield
    except InvalidRequest:
        return
    raise Violation(violation)


@contextmanager
def warned(harness):
    with warnings.catch_warnings(record=True) as caught:
        yield
    is_warned = any(harness.name in str(warning.message) for warning in caught)
    require(is_warned, "an ambiguous release does not warn")


def acquire_all(harness):
    """Acquire one object in separate threads or tasks, twice if it admits several holders.

    Return its mode, the object, and the fences by token.
    """
    mode = harness.choose_mode()
    lock = harness.choose_lock(mode)

    async def acquire():
        return await resolved(lock.acquire()), lock.fence

    count = 2 if mode == "read" else harness.model.capacity
    return mode, lock, dict(harness.call_unrelated(acquire) for _ in range(count))


def require_holders(harness, fences, violation):
    require(harness.tokens().keys() == fences.keys(), violation)
    for fence in fences.values():
        harness.call(partial(harness.kv.put, harness.other_key, "", holding=fence))


def release_by_token(harness):
    mode, lock, fences = acquire_all(harness)
    with rejected("a release accepts an unknown token"):
        harness.call_unrelated(partial(lock.release, max(fences) + 1))
    for token in harness.random.sample(list(fences), len(fences)):
        if harness.random.random() < 0.3:
            harness.operator.break_lock(harness.name, token)
        harness.call_unrelated(partial(harness.choose_lock(mode).release, token))
        del fences[token]
        require_holders(harness, fences, "a release ends the hold of another token")


def release_without_token(harness):
    _, lock, fences = acquire_all(harness)
    if len(fences) > 1:
        # Either holder may have released, and the other one may still be running.
        with warned(harness):
            harness.call_unrelated(lock.release)
        require_holders(harness, fences, "an ambiguous release ends a hold")
    with warnings.catch_warnings(action="ignore") if len(fences) > 1 else nullcontext():
        harness.call_unrelated(lock.release)
    require_holders(harness, {}, "a hold outlasts its release")


def release_entered(harness):
    """Release the hold of an exit stack, through the object or through the target."""
    lock = harness.choose_lock(harness.choose_mode())
    target = harness.call_unrelated(partial(harness.runtime.enter, lock))
    harness.call_unrelated(harness.random.choice((lock, target)).release)
    require_holders(harness, {}, "a hold outlasts its release")


def release_after_break(harness):
    """Let a lost holder and its successor acquire and release in unrelated threads or tasks."""
    lock = harness.new_lock("write")
    call = harness.random.choice((harness.call_unrelated, harness.call))

    def unrelated(function):
        return call(lambda: Context().run(function))

    harness.operator.break_lock(harness.name, unrelated(lock.acquire))
    token = unrelated(lock.acquire)
    with warned(harness):
        unrelated(lock.release)
    # Either holder may have released, and the other one may still be running.
    require(harness.operator.lock(harness.name).locked(), "a held lock was freed")
    require(unrelated(lambda: lock.token) != token, "a caller gets the token of another")
    require(not unrelated(lambda: lock.held), "a lost holder sees the lock as held")
    with warnings.catch_warnings(action="ignore"):
        unrelated(lock.release)


def release_foreign_block(harness, caller):
    users = [user for user in harness.model.callers if user.lock is caller.lock]
    if all(user.idiom in STATEMENT_IDIOMS and not user.resumed_through for user in users):
        with rejected("a bystander releases a block"):
            harness.call_unrelated(caller.lock.release)
