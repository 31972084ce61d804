"""Steps that check the default fences of blocks, and the cancellation of a deposed leader."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, nullcontext
from contextvars import copy_context
from functools import partial
from threading import Event

from kvorum import Get, InvalidRequest, KvorumError, LockLost, unfenced
from tests.lock_model.harness import TTL
from tests.lock_model.idioms import ACQUIRE_IDIOMS, FENCING_IDIOMS
from tests.lock_model.runtimes import OwnError, resolved
from tests.lock_model.steps.callers import clearing_obstacle, finish, leave
from tests.lock_model.steps.disruptions import await_renewal
from tests.lock_model.violation import require
from tests.lock_model.writing import Write, check_unmarked

WRITERS = 9
RELEASE_ITERATIONS = 50
"""Enough iterations of the event loop for an exit to send its request."""
STALL_SECONDS = 0.3
"""Usually long enough for the node to reject a write. The step is valid in either case."""


def is_rejected(harness, caller):
    """Return whether the body of `caller` must not write without `holding`."""
    return harness.is_fenced(caller) and caller in harness.model.lost


def is_fenced_block(harness, caller):
    """Return whether the tasks of `caller` can stay rejected after its release."""
    return harness.is_fenced(caller) and caller.idiom in FENCING_IDIOMS


def prepare(harness, number):
    """Choose a write to a key of its own. Return it, and a function that checks its error."""
    write = Write.choose(harness.random, [f"{key}/{number}" for key in harness.keys])
    harness.note(write)
    before = write.prepare(harness.operator)

    def check(error, rejections):
        check_unmarked(error, rejections)
        write.check_effect(harness.operator, before, error)

    return partial(write.run, harness.clients), check


async def error_of(write):
    try:
        await resolved(write())
    except KvorumError as error:
        return error
    return None


def write_unmarked(harness, caller):
    write, check = prepare(harness, 0)
    is_exempt = harness.random.random() < 0.3

    async def step(_):
        with unfenced() if is_exempt else nullcontext():
            return await error_of(write)

    check(harness.call_in(caller, step), {is_rejected(harness, caller) and not is_exempt})


def write_in_thread(harness, caller):
    """Write with a blocking client, through `asyncio.to_thread`."""
    write = partial(asyncio.to_thread, harness.operator.put, harness.other_key, "")
    error = harness.call_in(caller, lambda _: error_of(write))
    check_unmarked(error, {is_rejected(harness, caller)})


def overtake(harness, caller):
    """Exit a block while its tasks write. Without a loss or an exception, each write must be
    applied once.
    """
    writes = [prepare(harness, number) for number in range(WRITERS)]
    is_lost, is_block = is_rejected(harness, caller), is_fenced_block(harness, caller)
    context = harness.call_in(caller, lambda _: resolved(copy_context()))
    spawn = partial(harness.runtime.spawn, context)
    (left_write, check_left), (late_write, check_late), *racing = writes
    pause = harness.runtime.new_body()

    async def write_after_pause():
        await pause.serve(None)
        return await error_of(left_write)

    left = spawn(write_after_pause)
    harness.finished(pause.entered)
    # The writes end first, so that the lease of a pessimistic counter is not taken for a waiter's.
    with clearing_obstacle(harness, caller):
        calls = [spawn(partial(error_of, write)) for write, _ in racing]
        try:
            has_failed = leave(harness, caller) and is_block
        finally:
            pause.end()
        # With asyncio, this task is like one that a timer starts after the exit.
        late = spawn(partial(error_of, late_write))
        for call, (_, check) in zip(calls, racing, strict=True):
            check(harness.finished(call).result(), {is_lost and is_block, is_lost or has_failed})
        check_left(harness.finished(left).result(), {(is_lost and is_block) or has_failed})
        is_late_rejected = (is_lost and is_block) or (has_failed and not harness.is_async)
        check_late(harness.finished(late).result(), {is_late_rejected})


def write_during_release(harness, caller):
    """Write from a thread of a block, after the node has applied the release but before the block's
    event loop has received the response.
    """
    (node,) = harness.cluster.nodes
    context = harness.call_in(caller, lambda _: resolved(copy_context()))
    is_stalled, may_continue = Event(), Event()

    async def stall():
        for _ in range(RELEASE_ITERATIONS):
            await asyncio.sleep(0)
        is_stalled.set()
        may_continue.wait()

    harness.flush()
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(may_continue.set)
        node.pause()
        caller.body.end()
        harness.runtime.run(stall)
        is_stalled.wait(harness.patience)
        node.resume()
        harness.until(lambda: caller.lease not in harness.leases(), "a lease remains")
        write = thread.submit(context.run, harness.operator.put, harness.other_key, "")
        wait([write], STALL_SECONDS)
    harness.model.queue.remove(caller)
    harness.finished(caller.done).result()
    check_unmarked(write.exception(), {False})


def commit_after_exit(harness, caller):
    """Start a transaction in a task of a block, and commit it after the block's exit."""
    is_lost = is_rejected(harness, caller)
    context = harness.call_in(caller, lambda _: resolved(copy_context()))
    pause = harness.runtime.new_body()
    commit = partial(harness.runtime.paused_transaction, harness.kv, harness.other_key, pause.serve)
    call = harness.runtime.spawn(context, partial(error_of, commit))
    try:
        harness.until(lambda: pause.entered.done() or call.done(), "a call hangs")
        has_failed = finish(harness, caller)
    finally:
        pause.end()
    is_left_over = is_fenced_block(harness, caller) and (is_lost or has_failed)
    check_unmarked(harness.finished(call).result(), {is_left_over})


def release_inside_transaction(harness):
    """Make a transaction's write under a lock that is released before the commit."""
    idiom = harness.random.choice((*FENCING_IDIOMS, *ACQUIRE_IDIOMS))
    is_exempt = harness.random.random() < 0.3
    harness.note(f"{idiom}, {is_exempt=}")
    kv, key = harness.kv, harness.random.choice(harness.keys) + "/inside"
    harness.operator.delete(key)

    async def fill(transaction):
        async def body(_):
            with unfenced() if is_exempt else nullcontext():
                transaction.put(key, "")

        await resolved(harness.runtime.nest(idiom, kv.lock("inside", ttl=TTL), body))

    error = harness.call(partial(error_of, partial(harness.runtime.in_transaction, kv, fill)))
    is_written = harness.operator.get(key) is not None
    require(is_written == is_exempt, "a transaction commits after its lock has ended")
    require(is_exempt or isinstance(error, InvalidRequest), "a late commit has the wrong error")


def acquire_for_other_code(harness):
    """Acquire a lock in `unfenced()`, or in a task that such a block has started, and lose it."""
    is_in_task = harness.random.random() < 0.5
    harness.note(f"{is_in_task=}")
    lock = harness.kv.lock("for-others", ttl=TTL)
    write, check = prepare(harness, 0)

    async def exempt_context():
        with unfenced():
            return copy_context()

    async def step():
        with nullcontext() if is_in_task else unfenced():
            token = await resolved(lock.acquire())
        await resolved(harness.clients[1].break_lock("for-others", token))
        error = await error_of(write)
        await resolved(lock.release())
        return error

    call = harness.runtime.spawn(harness.call(exempt_context), step)
    check(harness.finished(call).result(), {is_in_task})


def nest_other_lock(harness, caller):
    """Enter another lock in the body. Each of the two locks fences, unless it is hidden."""
    random = harness.random
    name = f"inner-{random.randrange(4)}"
    idiom = random.choice(FENCING_IDIOMS)
    is_broken, is_outer_hidden, is_explicit = (random.random() < 0.4 for _ in range(3))
    harness.note(f"{idiom}, {is_broken=}, {is_outer_hidden=}, {is_explicit=}")
    (inside, check_inside), (behind, check_behind) = (prepare(harness, at) for at in range(2))
    errors, explicit = [], []

    async def body(lock):
        if is_broken:
            await resolved(harness.clients[1].break_lock(name, lock.token))
        errors.append(await error_of(inside))
        if is_explicit:  # `holding` adds to the fence of the outer block
            write = partial(harness.kv.put, harness.other_key, "", holding=lock)
            explicit.append(await error_of(write))

    async def step(_):
        with unfenced() if is_outer_hidden else nullcontext():
            lock = harness.kv.lock(name, ttl=TTL)
            error = await error_of(partial(harness.runtime.nest, idiom, lock, body))
        require(bool(error) == is_broken, f"an inner block ends with {type(error).__name__}")
        errors.append(await error_of(behind))

    harness.call_in(caller, step)
    is_outer_rejected = is_rejected(harness, caller)
    is_inside_rejected = is_broken or (is_outer_rejected and not is_outer_hidden)
    check_inside(errors[0], {is_inside_rejected})
    for error in explicit:
        require(isinstance(error, LockLost) == is_inside_rejected, "holding removes a fence")
    check_behind(errors[1], {is_outer_rejected})


def break_one_of_nested(harness):
    """Write in the blocks of three locks. Only the node knows that one of them is broken."""
    names = [f"nested-{number}" for number in harness.random.sample(range(8), 3)]
    idioms = harness.random.choices(FENCING_IDIOMS, k=len(names))
    broken = harness.random.choice(names)
    write, check = prepare(harness, 0)
    errors = []

    async def enter(depth, _=None):
        if depth < len(names):
            lock = harness.kv.lock(names[depth], ttl=TTL)
            await resolved(harness.runtime.nest(idioms[depth], lock, partial(enter, depth + 1)))
            return
        holder = await resolved(harness.clients[1].lock(broken).holder())
        await resolved(harness.clients[1].break_lock(broken, holder.token))
        errors.append(await error_of(write))

    error = harness.call(partial(error_of, partial(enter, 0)))
    require(isinstance(error, LockLost), "a block does not report its loss")
    check(errors[0], {True})


def write_to_other_cluster(harness, caller):
    write = partial(harness.foreign.put, harness.key, "")
    if harness.is_async:
        write = partial(asyncio.to_thread, write)
    error = harness.call_in(caller, lambda _: error_of(write))
    require(error is None, "a lock fences the writes to another cluster")


def use_unfenced_calls(harness, caller):
    """Make the calls that even a lost block does not fence."""
    kv, name = harness.kv, "unfenced"

    async def step(_):
        await resolved(kv.get(harness.key))
        await resolved(kv.txn(then=[Get(harness.key)]))
        await resolved(kv.barrier(name).wait(timeout=0))
        leadership = kv.election(name).campaign()
        await resolved(leadership.acquire())
        await resolved(leadership.proclaim("ready"))
        await resolved(leadership.release())

    error = harness.finished(caller.body.run(step)).exception()
    require(error is None, f"a call that is never fenced fails with {type(error).__name__}")


def depose(harness):
    """Let a block with default options expire. Only a leader's block is cancelled."""
    is_leader = harness.random.random() < 0.5
    idiom = harness.random.choice(FENCING_IDIOMS)
    harness.note(f"{idiom}, {is_leader=}")
    kv, name = harness.kv, harness.name
    lock = kv.election(name, ttl=TTL).campaign() if is_leader else kv.lock(name, ttl=TTL)
    body = harness.runtime.new_body()
    done = harness.runtime.hold(idiom, lock, body.serve)
    harness.finished(body.entered)
    harness.revoke(harness.leases())
    harness.call(partial(await_renewal, harness, lock))
    harness.flush()
    body.end(OwnError())
    error = harness.finished(done).exception()
    if is_leader:
        require(isinstance(error, LockLost), "a deposed leader is not cancelled")
    else:
        require(isinstance(error, OwnError), "the block of a lost lock is cancelled")
