"""Steps in which callers join or leave the wait queue."""

from contextlib import contextmanager, suppress
from functools import partial

from kvorum import LeaseLost, LockLost
from tests.lock_model.harness import TTL
from tests.lock_model.idioms import BLOCK_IDIOMS, IDIOMS, JOB_IDIOMS
from tests.lock_model.model import Caller
from tests.lock_model.properties import read_properties
from tests.lock_model.remedies import rejected
from tests.lock_model.runtimes import OwnError, resolved
from tests.lock_model.violation import require

WAIT_SECONDS = 0.1
"""Usually long enough for another caller to join the queue. The step is valid in either case."""


def start(harness):
    idiom = harness.random.choice(IDIOMS if harness.is_lock else JOB_IDIOMS)
    mode = harness.choose_mode()
    lock = harness.choose_lock(mode)
    body = harness.runtime.new_body()
    caller = Caller(len(harness.log), idiom, mode, lock, body, None)
    harness.note(f"{caller}: {idiom}, {mode}, shared={lock in harness.shared.values()}")
    if not caller.is_statement and harness.is_second_acquire(lock, mode):
        body.end()
        with rejected("second acquire", "an object has two acquisitions"):
            harness.finished(harness.runtime.hold(idiom, lock, body.serve)).result()
        return
    if obstacle := harness.model.obstacle(caller):
        notice_loss(harness, obstacle)  # otherwise the client decides whether `caller` joins
    caller.done = harness.runtime.hold(idiom, lock, body.serve)
    if obstacle:
        harness.model.obstructed.append(caller)
    else:
        harness.model.queue.append(caller)
        harness.find_lease(caller)


def notice_loss(harness, caller):
    async def write(holding):
        with suppress(LeaseLost):
            await resolved(harness.kv.put(harness.key, "-1000", holding=holding))

    harness.call_in(caller, write)


def finish(harness, caller):
    with clearing_obstacle(harness, caller):
        return leave(harness, caller)


@contextmanager
def clearing_obstacle(harness, caller):
    """Let the callers that wait for the release of `caller` join the queue after the block."""
    model = harness.model

    def obstructed():
        return [each for each in model.obstructed if model.obstacle(each) is caller]

    # Several callers join in an unknown order, so they get the queue to themselves.
    while len(obstructed()) > 1 and model.queue:
        leave(harness, model.holders[0])
        harness.check_queue()
    joining = obstructed()
    yield
    model.obstructed = [each for each in model.obstructed if each not in joining]
    if len(joining) == 1:
        model.queue += joining
        harness.find_lease(joining[0])
        return
    for each in joining:
        each.body.end()
    for each in joining:
        harness.finished(each.done).result()


def leave(harness, caller):
    """End the body of `caller`, and return whether it has raised an exception."""
    model = harness.model
    own = harness.random.choice((None, None, OwnError()))
    is_lost = caller in model.lost
    (model.lost if is_lost else model.queue).remove(caller)
    caller.body.end(own)
    error = harness.finished(caller.done).exception()
    if own is None and is_lost and caller.idiom in BLOCK_IDIOMS:
        expected = LockLost if harness.is_lock else LeaseLost
        require(type(error) is expected, "a block does not report its loss")
    else:
        require(error is own, f"a block ends with {type(error).__name__}")
    if error is None:
        harness.add_job()
    return own is not None


def drain(harness):
    while inside := harness.model.inside:
        caller = harness.random.choice(inside)
        harness.log.append(f"finish [{caller}]")
        finish(harness, caller)
        harness.check_queue()


def break_hold(harness, caller):
    if not harness.is_lock:
        harness.revoke([caller.lease])
    for token, lease in harness.tokens().items():
        if lease == caller.lease:
            harness.operator.break_lock(harness.name, token)
    harness.model.queue.remove(caller)
    harness.model.lost.append(caller)


def expire(harness):
    """Suspend the client's machine for longer than the TTL. A waiter then rejoins."""
    model = harness.model
    holders = model.holders
    harness.flush()
    harness.skipped_seconds += TTL
    for waiter in model.waiters:
        harness.revoke([waiter.lease] if waiter.lease else [])
        harness.find_lease(waiter)
    harness.revoke(caller.lease for caller in holders)
    del model.queue[: len(holders)]
    model.lost += holders


def try_briefly(harness):
    mode = harness.choose_mode()
    lock = harness.choose_lock(mode)
    options = harness.random.choice((None, {"blocking": False}, {"timeout": 0}, {"timeout": 0.01}))
    reads_first = harness.random.random() < 0.5

    async def attempt():
        if reads_first:
            read_properties(lock)
        token = await resolved(lock.acquire(**options) if options else lock.try_acquire())
        if token:
            require(lock.owned, "a holder does not own its lock")
            await resolved(lock.release())
        return token

    if harness.is_second_acquire(lock, mode):
        with rejected("second acquire", "an object has two acquisitions"):
            harness.call(attempt)
        return
    model = harness.model
    is_free = model.admits(mode, model.queue) and not model.acquirer(lock, model.lost)
    require(bool(harness.call(attempt)) == is_free, "a try has the wrong result")


def cancel(harness, caller):
    caller.done.cancel()
    model = harness.model
    (model.queue if caller in model.queue else model.obstructed).remove(caller)


def time_out_ahead(harness):
    """Start a caller behind a waiter that then times out, which must not pass the lock on."""
    lock = harness.choose_unacquired("write")
    if not harness.is_exclusive("write"):  # the next caller could make a second `acquire()`
        lock = harness.new_lock("write")
    waiting = harness.runtime.run(lambda: resolved(lock.acquire(timeout=WAIT_SECONDS)))
    harness.until(lambda: waiting.done() or harness.unknown_leases(), "a call hangs")
    harness.leaving = harness.unknown_leases()
    start(harness)
    require(not harness.finished(waiting).result(), "a caller enters out of turn")
    harness.until(lambda: not harness.leaving & harness.leases(), "a lease remains")
    harness.leaving = set()


def read_as_bystander(harness, caller):
    """Read the properties of the object of `caller` in a thread or task without a hold."""
    harness.call(partial(read_properties, caller.lock))
