"""Steps in which one thread or task releases a lock that another has acquired."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from functools import partial

from tests.lock_model.remedies import rejected
from tests.lock_model.runtimes import resolved
from tests.lock_model.violation import require


def acquire_all(harness):
    """Acquire the lock in separate threads or tasks, twice if it admits several holders.

    Return its mode, and the objects and fences by token.
    """
    mode = harness.choose_mode()
    lock = harness.choose_lock(mode)
    locks, fences = {}, {}

    async def acquire(lock):
        token = await resolved(lock.acquire())
        locks[token], fences[token] = lock, lock.fence

    harness.call_unrelated(partial(acquire, lock))
    if not harness.is_exclusive(mode):
        with rejected("second acquire", "an object has two acquisitions"):
            harness.call_unrelated(lock.acquire)
        harness.call_unrelated(partial(acquire, harness.new_lock(mode)))
    return mode, locks, fences


def require_holders(harness, fences, violation):
    require(harness.tokens().keys() == fences.keys(), violation)
    for fence in fences.values():
        harness.call(partial(harness.kv.put, harness.other_key, "", holding=fence))


def release_by_token(harness):
    mode, locks, fences = acquire_all(harness)
    with rejected("unknown token", "a release accepts an unknown token"):
        harness.call_unrelated(partial(locks[min(fences)].release, max(fences) + 1))
    for token in harness.random.sample(list(fences), len(fences)):
        if harness.random.random() < 0.3:
            harness.operator.break_lock(harness.name, token)
        harness.call_unrelated(partial(harness.choose_lock(mode).release, token))
        del fences[token]
        require_holders(harness, fences, "a release ends the hold of another token")


def release_without_token(harness):
    _, locks, fences = acquire_all(harness)
    for token in harness.random.sample(list(fences), len(fences)):
        harness.call_unrelated(locks[token].release)
        del fences[token]
        require_holders(harness, fences, "a release ends the hold of another object")


def release_entered(harness):
    """Try to release the hold of an exit stack, and then close the stack elsewhere."""
    lock = harness.choose_lock(harness.choose_mode())
    target, close = harness.call_unrelated(partial(harness.runtime.enter, lock))
    with rejected("release of a block", "a release ends the hold of an exit stack"):
        harness.call_unrelated(harness.random.choice((lock, target)).release)
    harness.call_unrelated(close)
    require_holders(harness, {}, "a hold outlasts its release")


def enter_helper_in_pool(harness):
    """Enter a `contextmanager` helper in a pool's thread, which then runs unrelated code."""
    lock = harness.choose_lock("write")

    @contextmanager
    def helper():
        with lock:
            yield

    manager = helper()
    with ThreadPoolExecutor(1) as pool:
        harness.finished(pool.submit(manager.__enter__)).result()
        try:
            unrelated = pool.submit(harness.choose_lock("write")(lambda: None))
            with rejected("re-entry", "unrelated code re-enters the lock of a helper"):
                harness.finished(unrelated).result()
        finally:
            manager.__exit__(None, None, None)


def release_after_break(harness):
    """Let a lost holder and its successor acquire and release in unrelated threads or tasks."""
    lock = harness.new_lock("write")
    call = harness.random.choice((harness.call_unrelated, harness.call))

    def unrelated(function):
        return call(lambda: Context().run(function))

    harness.operator.break_lock(harness.name, unrelated(lock.acquire))
    successor = harness.runtime.spawn(Context(), lock.acquire)
    # A release could otherwise end the successor's hold, while it is still running.
    require(not unrelated(lock.try_acquire), "an object has two acquisitions")
    require(not unrelated(lambda: lock.held), "a lost holder sees the lock as held")
    require(not successor.done(), "an object has two acquisitions")
    unrelated(lock.release)
    token = harness.finished(successor).result()
    require(harness.tokens().keys() == {token}, "a held lock was freed")
    with rejected("reused object", "a caller gets the token of another"):
        unrelated(lambda: lock.token)
    unrelated(lock.release)


def release_foreign_block(harness, caller):
    if not harness.model.acquirer(caller.lock, harness.model.callers):
        with rejected("release of a block", "a bystander releases a block"):
            harness.call_unrelated(caller.lock.release)
