"""Cases of lock ownership that the lock model does not generate."""

import asyncio
import contextvars
import functools
import operator
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

import pytest

from kvorum import (
    AsyncClient,
    Client,
    FencedResource,
    InvalidRequest,
    LimitExceeded,
    Locked,
    LockLost,
)
from kvorum._io.loop_lock import LoopLock
from kvorum._io.owner import _recorded
from kvorum._recipes.locks.admission import ADMITTED_MAX
from kvorum._recipes.locks.decorator import decorate_async
from kvorum.testing import Cluster
from kvorum_cli.commands.lock import taken
from kvorum_cli.exits import Exit, Stop
from tests.kit.cluster import eventually
from tests.kit.guarded import guarded_cluster
from tests.lock_model.idioms import transparent
from tests.simulator.scenarios.partition_keys import key_for
from tests.unit.client.interrupts import each_interrupt


@pytest.fixture
def blocking(cluster):
    with Client(cluster.endpoints, timeout=30) as client:
        yield client


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.Context().run, function).result()


def test_other_thread_releases_an_acquired_lock_but_not_a_block(blocking):
    lock = blocking.lock("handed over")
    with lock:
        assert in_other_thread(lambda: (lock.held, lock.owned)) == (True, False)
        with pytest.raises(InvalidRequest, match="block of another thread"):
            in_other_thread(lock.release)
    lock.acquire()
    in_other_thread(lock.release)
    assert not lock.locked()


def test_helper_thread_of_lost_holder_does_not_get_the_successors_hold(blocking):
    lock = blocking.lock("helped")
    lost = in_other_thread(lock.acquire)
    blocking.break_lock("helped", lost)
    lock.acquire()
    assert in_other_thread(lambda: lock.token) == lost
    with pytest.warns(UserWarning, match="several acquisitions"):
        in_other_thread(lock.release)
    assert lock.owned
    lock.release()
    with pytest.raises(InvalidRequest, match="is not held"):
        lock.release()


@pytest.mark.parametrize("is_loss_known", [True, False])
def test_release_for_the_successor_does_not_hide_the_loss(blocking, is_loss_known):
    lock = blocking.lock("overtaken", ttl=600)
    lost = lock.acquire()
    blocking.break_lock("overtaken", lost)
    if is_loss_known:
        with pytest.raises(LockLost):
            blocking.put("k", "late", holding=lock)
    in_other_thread(lock.acquire)
    with pytest.warns(UserWarning, match="several acquisitions"):
        in_other_thread(lock.release)
    assert (lock.token, lock.held, lock.owned, lock.lost.is_set()) == (lost, False, False, True)
    lock.release()
    assert not lock.locked()


def in_copied_context(function, *arguments, **options):
    return contextvars.copy_context().run(function, *arguments, **options)


def acquire_in_function(lock):
    return lock.acquire()


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("is_same_thread", [False, True])
def test_pool_thread_of_the_successor_does_not_lend_its_hold(blocking, is_wrapped, is_same_thread):
    lock = blocking.lock("pooled")
    acquire = functools.partial(acquire_in_function, lock) if is_wrapped else lock.acquire
    with ThreadPoolExecutor(1) as pool:
        token = pool.submit(acquire).result() if is_same_thread else in_other_thread(acquire)
        blocking.break_lock("pooled", token)
        pool.submit(acquire).result()
        with pytest.raises(LockLost):
            pool.submit(in_copied_context, blocking.put, "k", "late", holding=lock).result()
        with pytest.raises(LockLost):
            pool.submit(blocking.put, "k", "late", holding=lock).result()
        with pytest.warns(UserWarning, match="'owned' cannot identify"):
            assert not pool.submit(lambda: lock.owned).result()
        with pytest.warns(UserWarning, match="several acquisitions"):
            pool.submit(lock.release).result()
        assert lock.locked()
        pool.submit(lock.release).result()
    assert not lock.locked()


@pytest.mark.parametrize("is_handed_over", [False, True])
def test_release_after_owned_has_reported_a_loss_keeps_the_successors_lock(
    blocking, is_handed_over
):
    lock = blocking.lock("disowned")
    blocking.break_lock("disowned", lock.acquire())
    in_other_thread(lock.acquire)
    assert not lock.owned
    assert not lock.acquire(timeout=0.01)
    if is_handed_over:
        with pytest.warns(UserWarning, match="several acquisitions"):
            in_other_thread(lock.release)
    else:
        lock.release()
    assert lock.locked()
    in_other_thread(lock.release)
    assert not lock.locked()


def test_context_that_moves_between_pool_calls_owns_its_hold_after_a_loss(blocking):
    """asgiref's `sync_to_async` runs the calls of one request like this."""
    lock = blocking.lock("carried")
    blocking.break_lock("carried", in_other_thread(lock.acquire))
    context = contextvars.Context()

    def in_request(function):
        return context.run(function)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(in_request, lock.acquire).result()
        assert pool.submit(in_request, lambda: lock.owned).result()
        pool.submit(in_request, lock.release).result()
    assert not lock.locked()


def test_block_entered_in_a_pool_does_not_lend_its_hold_after_a_loss(blocking):
    lock = blocking.lock("entered")
    blocking.break_lock("entered", in_other_thread(lock.acquire))

    def steps():
        with lock:
            yield
            assert lock.owned
            blocking.put("k", "successor", holding=lock)

    successor = steps()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, successor).result()
        with pytest.raises(LockLost):
            pool.submit(blocking.put, "k", "late", holding=lock).result()
        pool.submit(list, successor).result()
    assert blocking.get("k").value == b"successor"
    lock.release()


def test_other_thread_of_the_same_pool_does_not_lend_its_hold(blocking):
    lock = blocking.lock("two threads")

    def acquire_first():
        token = lock.acquire()
        blocking.break_lock("two threads", token)
        # This thread is busy, so the pool starts its second one.
        pool.submit(lock.acquire).result()
        with pytest.raises(LockLost):
            pool.submit(blocking.put, "k", "late", holding=lock).result()

    with ThreadPoolExecutor(2) as pool:
        pool.submit(acquire_first).result()
    with pytest.warns(UserWarning, match="several acquisitions"):
        lock.release()
    lock.release()
    assert not lock.locked()


def test_workers_with_an_executor_each_own_their_holds_after_a_loss(blocking):
    lock = blocking.lock("dedicated")
    with ThreadPoolExecutor(1) as broken, ThreadPoolExecutor(1) as successor:
        blocking.break_lock("dedicated", broken.submit(acquire_in_function, lock).result())
        successor.submit(acquire_in_function, lock).result()
        with pytest.raises(LockLost):
            broken.submit(blocking.put, "k", "late", holding=lock).result()
        assert not broken.submit(lambda: lock.owned).result()
        assert successor.submit(lambda: lock.owned).result()
        successor.submit(lock.release).result()
    assert not lock.locked()


@pytest.mark.parametrize("run", [operator.call, in_copied_context])
def test_exit_in_a_pool_after_a_loss_keeps_both_holds_until_the_second_exit(blocking, run):
    lock = blocking.lock("exited")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run, lock.__enter__).result()
        blocking.break_lock("exited", lock.holder().token)
        pool.submit(run, lock.__enter__).result()
        for is_last in (False, True):
            with pytest.raises(LockLost):
                pool.submit(run, blocking.put, "k", "late", holding=lock).result()
            with pytest.warns(UserWarning, match="several acquisitions"), pytest.raises(LockLost):
                pool.submit(run, lock.__exit__, None, None, None).result()
            assert lock.locked() != is_last


@pytest.mark.parametrize("reentrant", [False, True])
def test_generator_in_a_pool_keeps_its_hold_to_itself_until_it_is_dropped(blocking, reentrant):
    lock = blocking.lock("streamed", reentrant=reentrant)

    def stream():
        with lock:
            yield

    with ThreadPoolExecutor(1) as pool:
        chunks = stream()
        pool.submit(next, chunks).result()
        assert not pool.submit(lambda: lock.owned).result()
        assert not pool.submit(lock.acquire, timeout=0.01).result()
        with pytest.raises(InvalidRequest, match="'with' block"):
            pool.submit(lock.release).result()
    del chunks
    assert lock.acquire(timeout=20)
    lock.release()


def test_submitted_call_owns_its_acquisition_until_it_returns(blocking):
    lock = blocking.lock("running")
    blocking.break_lock("running", lock.acquire())

    def work():
        acquire_in_function(lock)
        blocking.put("k", "successor", holding=lock)
        lock.release()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(work).result()
    assert not lock.locked()
    lock.release()


def test_submitted_decorated_call_owns_its_hold_after_a_loss(blocking):
    lock = blocking.lock("decorated")
    blocking.break_lock("decorated", lock.acquire())
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock(lambda: lock.owned)).result()
    lock.release()


def test_unrelated_releases_free_one_permit_each(blocking):
    permit = blocking.semaphore("pool", permits=2).permit()
    in_other_thread(permit.acquire)
    in_other_thread(permit.acquire)
    with pytest.warns(UserWarning, match="several acquisitions"):
        permit.release()
    assert len(blocking.locks("pool")) == 1
    permit.release()
    assert not blocking.locks("pool")


def test_block_that_released_early_does_not_free_the_next_holder(blocking):
    lock = blocking.lock("early")
    lock.__enter__()
    lock.release()
    in_other_thread(lock.__enter__)
    with pytest.raises(InvalidRequest, match="is not held"):
        lock.__exit__(None, None, None)
    assert lock.locked()


def test_route_that_names_the_shared_object_is_rejected_or_warned(blocking):
    lock = blocking.lock("dependency")
    write = functools.partial(blocking.increment, "requests", holding=lock)
    lock(write)()
    with lock:
        with pytest.raises(LockLost, match="the value after 'as'"):
            in_other_thread(write)
        with pytest.warns(UserWarning, match="in another context"):
            contextvars.Context().run(write)
    assert blocking.get("requests").value == b"2"


def test_late_write_of_a_route_does_not_borrow_the_next_hold(blocking):
    lock = blocking.lock("late")

    @contextmanager
    def dependency():
        with lock as entered:
            yield entered

    with dependency() as first:
        assert first in {lock}
    with dependency() as second:
        assert in_other_thread(lambda: (first.held, second.held)) == (False, True)
        with pytest.raises(LockLost, match="released"):
            blocking.put("k", "late", holding=first)
    with first:
        blocking.put("k", "again", holding=first)


def lose(blocking, lock, name):
    blocking.break_lock(name, lock.token)
    with pytest.raises(LockLost):
        blocking.put("k", "late", holding=lock)


def test_lost_hold_without_a_release_ends_with_its_function(blocking):
    lock = blocking.lock("nested", reentrant=True)

    def work(depth):
        lock.acquire()
        if depth:
            work(depth - 1)
        else:
            lose(blocking, lock, "nested")
        assert not lock.owned
        with pytest.raises(LockLost):
            lock(print)()

    work(1)
    with lock:
        assert in_other_thread(lambda: lock.held)


def test_plain_lock_can_be_entered_after_owned_has_reported_its_loss(blocking):
    lock = blocking.lock("plain")
    lock.acquire()
    lose(blocking, lock, "plain")
    assert not lock.owned
    with lock:
        assert lock.owned


def test_holder_that_saw_its_loss_does_not_affect_its_successor(blocking):
    lock = blocking.lock("succeeded")
    lock.acquire()
    lose(blocking, lock, "succeeded")
    assert not lock.owned
    in_other_thread(lock.acquire)
    assert lock.lost.is_set()
    lock.release()
    assert lock.locked()


def test_stack_closed_by_another_thread_does_not_exit_a_broken_block(blocking):
    lock = blocking.lock("stacked")
    lost = lock.lost
    lock.__enter__()
    lose(blocking, lock, "stacked")
    stack = ExitStack()
    in_other_thread(lambda: stack.enter_context(lock))
    in_other_thread(stack.close)
    assert not lock.locked()
    with pytest.raises(LockLost):
        lock.__exit__(None, None, None)
    with lock:
        assert not lost.is_set()


async def test_block_releases_a_lock_that_a_child_task_has_acquired_again(kv):
    async with kv.lock("again") as lock:
        await lock.release()
        await asyncio.create_task(lock.acquire())
    assert not await lock.locked()


async def test_blocking_wait_for_another_task_of_the_thread_warns(blocking):
    lock = blocking.lock("same loop")
    with lock, pytest.warns(UserWarning, match="blocks its event loop"):
        assert not contextvars.Context().run(lock.acquire, timeout=0.01)


def test_exit_stack_releases_a_pushed_lock(blocking):
    lock = blocking.lock("pushed")
    with ExitStack() as stack:
        lock.acquire(timeout=1)
        stack.push(lock)
    assert not lock.locked()


def test_interrupted_reentry_keeps_exactly_the_outer_hold(blocking):
    lock = blocking.lock("interrupted", reentrant=True)
    reenter = lock(lambda: None)
    with lock:
        # An interrupted attempt stays in its context until it is garbage collected. In one context,
        # each attempt would add interruption points, and the loop might never reach the last.
        for location in each_interrupt(lambda: contextvars.copy_context().run(reenter)):
            assert lock.owned, location
    assert not lock.locked()


def test_context_forgets_failed_and_released_acquisitions(blocking):
    def poll():
        with blocking.lock("polled"):
            for _ in range(20):
                assert not blocking.lock("polled").try_acquire()
                with blocking.lock("inner"):
                    pass
        return len(_recorded.get())

    assert in_other_thread(poll) == 2


def test_decorator_rejects_deferred_bodies_but_accepts_finished_ones(blocking):
    lock = blocking.lock("wrapped")

    async def is_held():
        return lock.held

    async def stream():
        yield

    deferred = transparent(is_held), asynccontextmanager(stream), contextmanager(lambda: (yield))
    for function in deferred:
        with pytest.raises(TypeError, match="would run after the lock is released"):
            lock(function)()
    assert lock(functools.wraps(is_held)(lambda: asyncio.run(is_held())))()
    assert list(lock(lambda: (2 * number for number in (1, 2)))()) == [2, 4]


async def test_async_decorator_rejects_a_wrapper_that_does_not_await(kv):
    async def wrapper():
        return kv.put("k", "unprotected")

    with pytest.raises(TypeError, match="returned a coroutine"):
        await decorate_async(kv.lock("wrapped"), wrapper)()


async def test_leader_job_owns_its_leadership(kv, blocking):
    async def is_owner(leadership):
        return leadership.owned

    assert await kv.run_as_leader("job", is_owner)
    assert blocking.run_as_leader("job", lambda leadership: leadership.owned)


async def test_lost_event_from_before_the_acquisition_reports_a_break(kv):
    lock = kv.lock("monitored")
    monitor = asyncio.create_task(lock.lost.wait())
    with pytest.raises(LockLost):
        async with lock:
            await kv.break_lock("monitored", lock.token)
    assert await monitor


async def test_command_under_a_broken_lock_exits_as_lost(kv):
    with pytest.raises(Stop) as stopped:
        async with taken(kv.lock("script", ttl=600), "the lock") as lock:
            await kv.break_lock("script", lock.token)
    assert stopped.value.code == Exit.LOST


async def test_deferred_waiters_keep_their_order_and_timeouts(kv):
    lock = kv.lock("crowded")
    order = []

    @lock
    async def work(number):
        order.append(number)

    async def are_admitted():
        return len(await kv.locks("crowded")) == 1 + ADMITTED_MAX

    async with kv.lock("crowded"):
        waiters = asyncio.gather(*map(work, range(3 * ADMITTED_MAX)))
        await eventually(are_admitted, "the first waiters are in the cluster")
        assert await asyncio.create_task(lock.acquire(timeout=0.01)) is False
        impatient = kv.lock("crowded", timeout=0)
        calls = [impatient.acquire() for _ in range(3 * ADMITTED_MAX)]
        assert set(map(type, await asyncio.gather(*calls, return_exceptions=True))) == {Locked}
    await waiters
    assert order == list(range(3 * ADMITTED_MAX))


@pytest.mark.parametrize("limit", ["--user-leases-max", "--user-watches-max"])
async def test_tasks_that_share_a_lock_succeed_under_a_low_user_limit(tmp_path, limit):
    async with (
        guarded_cluster(tmp_path, 1, options=[limit, "2"]) as cluster,
        cluster.client_of("team") as team,
    ):
        lock = team.lock("team/crowded")

        @lock
        async def add():
            return await team.increment("team/sum", holding=lock)

        await asyncio.gather(*(add() for _ in range(20)))
        assert (await team.get("team/sum")).value == b"20"


async def test_waiters_fail_if_other_leases_use_up_the_limit(tmp_path):
    async with (
        guarded_cluster(tmp_path, 1, options=["--user-leases-max", "1"]) as cluster,
        cluster.client_of("team") as team,
        team.lock("team/other"),
    ):
        lock = team.lock("team/crowded")
        errors = await asyncio.gather(*(lock.acquire() for _ in range(20)), return_exceptions=True)
        assert set(map(type, errors)) == {LimitExceeded}


def test_waiter_that_ends_with_its_loop_leaves_the_queue(cluster):
    kv = AsyncClient(cluster.endpoints, timeout=30)
    lock = kv.lock("left over", ttl=600, timeout=30)

    async def is_waiting():
        return len(await kv.locks("left over")) == 2

    async def first():
        await lock.acquire()
        waiter = asyncio.create_task(lock.acquire())
        await eventually(is_waiting, "the waiter is in the queue")
        return waiter

    async def second():
        async with kv:
            await lock.release()
            async with lock:
                return lock.owned

    waiter = asyncio.run(first())
    assert waiter.cancelled()
    assert not asyncio.all_tasks(waiter.get_loop())
    with Client(cluster.endpoints, timeout=30) as operator:
        assert len(operator.locks("left over")) == 1
    assert asyncio.run(second())


@pytest.mark.parametrize("kind", ["resource", "loop lock"])
def test_contended_local_lock_works_in_successive_loops(kind):
    resource = FencedResource()
    enter = LoopLock().current if kind == "loop lock" else lambda: resource.access_async(1)
    events = []

    async def use():
        async with enter():
            events.append("in")
            await asyncio.sleep(0)
            events.append("out")

    async def contend():
        await asyncio.gather(use(), use())

    asyncio.run(contend())
    asyncio.run(contend())
    assert events == ["in", "out"] * 4


def test_block_that_acquires_again_in_an_executor_releases_on_exit(blocking):
    with blocking.lock("resumed in a pool") as lock, ThreadPoolExecutor(1) as pool:
        lock.release()
        pool.submit(lock.acquire).result()
    assert not lock.locked()


@pytest.mark.parametrize("is_lost", [False, True])
def test_released_block_that_is_lost_or_fails_keeps_an_acquisition_in_an_executor(
    blocking, is_lost
):
    lock = blocking.lock("taken in a pool", timeout=0)

    def block():
        with lock, ThreadPoolExecutor(1) as pool:
            if is_lost:
                blocking.break_lock("taken in a pool", token=lock.token)
            lock.release()
            pool.submit(lock.acquire).result()
            if not is_lost:
                lock.acquire()

    with pytest.raises(InvalidRequest if is_lost else Locked):
        block()
    assert lock.locked()
    lock.release()


def test_loss_seen_by_a_pool_call_delays_only_that_call(blocking):
    lock = blocking.lock("seen in a pool")
    in_other_thread(lock.acquire)
    lose(blocking, lock, "seen in a pool")
    with ThreadPoolExecutor(1) as pool:
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not pool.submit(lambda: lock.held or lock.acquire(timeout=0.01)).result()
        assert pool.submit(acquire_and_release, lock).result()
    lock.release()


def acquire_and_release(lock):
    if token := lock.acquire(timeout=20):
        lock.release()
    return token


async def test_free_lock_seen_by_a_pool_call_does_not_delay_the_next_call(kv, blocking):
    lock = blocking.lock("free in a pool")

    async def has_contenders(count):
        return len(await kv.locks("free in a pool")) == count

    with ThreadPoolExecutor(1) as other, ThreadPoolExecutor(1) as pool:
        assert not pool.submit(lambda: lock.held).result()
        async with kv.lock("free in a pool"):
            first = other.submit(lock.acquire)
            await eventually(lambda: has_contenders(2), "the first call waits")
            second = pool.submit(acquire_and_release, lock)
            await eventually(lambda: has_contenders(3), "the second call waits")
        blocking.break_lock("free in a pool", first.result())
        assert second.result()
    lock.release()


def test_block_that_acquires_again_in_a_temporary_thread_releases_on_exit(blocking):
    with blocking.lock("resumed in a thread") as lock:
        lock.release()
        thread = threading.Thread(target=lock.acquire)
        thread.start()
        thread.join()
    assert not lock.locked()


def test_released_block_that_fails_keeps_the_lock_of_a_running_call_with_its_context(blocking):
    lock = blocking.lock("held by a running call")
    step = threading.Barrier(2, timeout=60)

    def work():
        lock.acquire()
        step.wait()
        step.wait()
        assert lock.locked()
        lock.release()

    with ThreadPoolExecutor(1) as pool:
        with suppress(KeyError), lock:
            lock.release()
            call = pool.submit(contextvars.copy_context().run, work)  # like `asyncio.to_thread`
            step.wait()
            raise KeyError
        step.wait()
        call.result()


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_fenced_write_to_another_partition_works_with_eager_tasks():
    async def program():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncClient(cluster.endpoints, timeout=30) as kv, kv.lock("{l}") as lock:
            key = await key_for(kv, is_near=False)
            await asyncio.gather(*(kv.increment(key, holding=lock) for _ in range(3)))
            assert (await kv.get(key)).text == "3"

    with Cluster(1, partitions=2) as cluster:
        asyncio.run(program())


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_block_releases_through_shield_with_eager_tasks(cluster):
    async def program():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncClient(cluster.endpoints, timeout=30) as kv:
            async with kv.lock("eager release") as lock:
                await asyncio.shield(lock.release())
                assert not await lock.locked()
                await asyncio.shield(lock.acquire())
            assert not await lock.locked()

    asyncio.run(program())


def test_target_of_an_ended_block_is_independent_of_later_holds(blocking):
    lock = blocking.lock("ended")
    lock.purpose = "report"
    with lock as ended:
        assert ended.purpose == "report"
    lock.acquire()
    assert not ended.owned
    with pytest.raises(InvalidRequest, match="not held"):
        ended.release()
    lose(blocking, lock, "ended")
    assert (lock.lost.is_set(), ended.lost.is_set()) == (True, False)
    lock.release()


def test_target_follows_a_block_that_acquires_again_in_an_executor(blocking):
    lock = blocking.lock("followed")
    with lock as held:
        lock.release()
        with lock as nested:
            assert nested.token == held.token
        lock.acquire()
        lock.release()
        assert in_other_thread(lock.acquire) == held.token
    assert not lock.locked()
    with lock:
        assert not held.held


@pytest.mark.parametrize("closed", [0, 1])
@pytest.mark.parametrize("is_moved", [False, True])
def test_exit_stack_releases_its_own_permit(blocking, closed, is_moved):
    permit = blocking.semaphore("stacked", permits=2).permit()
    with ExitStack() as first, ExitStack() as second:
        stacks = [first, second]
        targets = [stack.enter_context(permit) for stack in stacks]
        assert targets[0] != targets[1]
        if is_moved:
            in_other_thread(stacks[closed].pop_all().close)
        else:
            stacks[closed].close()
        assert not targets.pop(closed).held
        assert targets[0].held
