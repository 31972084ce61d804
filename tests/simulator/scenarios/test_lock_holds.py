"""Finding the caller's hold among the other holds of a client."""

import asyncio
import contextvars
import cProfile
import warnings
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest

from kvorum import FencedResource, InvalidRequest, Locked, LockLost
from tests.simulator.scenarios.process_cluster import run_client


def function_calls_of_held(lock):
    with cProfile.Profile() as profile:
        assert lock.held
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("in_generator", [False, True])
def test_lookup_does_not_visit_the_other_locks_of_the_task(in_generator):
    async def measure(kv):
        async with kv.lock("first"), AsyncExitStack() as stack:
            lock = kv.lock("measured")
            await stack.enter_async_context(lock)
            before = function_calls_of_held(lock)
            for number in range(100):
                await stack.enter_async_context(kv.lock(str(number)))
            assert function_calls_of_held(lock) < before + 100

    @asynccontextmanager
    async def generator(kv):
        yield await measure(kv)

    async def measure_in_generator(kv):
        async with generator(kv):
            pass

    run_client(measure_in_generator if in_generator else measure, partitions=1)


def unrelated(call):
    return asyncio.create_task(call, context=contextvars.Context())


async def lose(kv, lock):
    await kv.break_lock("job", token=lock.token)
    await lock.lost.wait()


@pytest.mark.parametrize("options", [{"blocking": False}, {"timeout": 1}])
@pytest.mark.parametrize("is_owner_running", [False, True])
def test_periodic_job_with_an_unreleased_loss_leaves_the_lock_free(options, is_owner_running):
    async def program(kv):
        lock = kv.lock("job")

        async def tick():
            return lock.held or await lock.acquire(**options)

        assert await (tick() if is_owner_running else unrelated(tick()))
        await lose(kv, lock)
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not await asyncio.create_task(tick())
        assert not await lock.locked()
        await lock.release()
        assert await unrelated(tick())
        assert lock.held
        await lock.release()

    run_client(program, partitions=1)


def test_try_after_an_unnoticed_break_leaves_the_lock_free():
    async def program(kv):
        lock = kv.lock("job")
        await kv.break_lock("job", token=await unrelated(lock.acquire()))
        assert not await unrelated(lock.try_acquire())
        assert not await lock.locked()
        await lock.release()

    run_client(program, partitions=1)


def test_waiter_that_saw_a_loss_proceeds_after_the_release():
    async def program(kv):
        lock = kv.lock("job")
        await unrelated(lock.acquire())
        await lose(kv, lock)
        assert not lock.held
        async with lock:  # a block cannot leave its hold behind, so it does not wait
            pass
        with pytest.warns(UserWarning, match="lost but not released"):
            await asyncio.gather(lock.acquire(timeout=5), lock.release())
        assert lock.held
        await lock.release()

    run_client(program, partitions=1)


def test_held_warns_if_an_unreleased_loss_hides_the_holder():
    async def program(kv):
        lock = kv.lock("job")
        await unrelated(lock.acquire())
        await lose(kv, lock)
        assert not lock.held
        await unrelated(lock.acquire())
        with pytest.warns(UserWarning, match="'held' is false"):
            assert not lock.held

    run_client(program, partitions=1)


def wait_for(call):
    return asyncio.wait_for(call, 5)


def wait_for_shield(call):
    return wait_for(asyncio.shield(call))


@pytest.mark.parametrize("wrap", [wait_for, wait_for_shield, asyncio.gather, asyncio.create_task])
def test_block_releases_through_a_wrapper_but_its_child_task_cannot(wrap):
    async def program(kv):
        async def child():
            with pytest.raises(InvalidRequest, match="'with' block"):
                await lock.release()
            with pytest.raises(InvalidRequest, match="'with' block"):
                await wrap(lock.release())

        async with kv.lock("job") as lock:
            await asyncio.gather(child())
            for _ in range(2):
                await wrap(lock.release())
                assert not await lock.locked()
                await wrap(lock.acquire())
        assert not await lock.locked()

    run_client(program, partitions=1)


def test_wrapped_release_of_a_lost_block_keeps_the_successors_lock():
    async def program(kv):
        lock = await kv.lock("job").__aenter__()
        await lose(kv, lock)
        await unrelated(lock.acquire())
        await wait_for(lock.release())
        assert await lock.locked()
        with pytest.raises(LockLost):
            await kv.put("k", "late", holding=lock)
        await unrelated(lock.release())

    run_client(program, partitions=1)


@pytest.mark.parametrize("start", [unrelated, asyncio.create_task])
def test_other_task_releases_an_acquisition_after_a_block_that_never_exits(start):
    async def program(kv):
        async def release():
            await lock.release()

        lock = await kv.lock("job").__aenter__()
        await lock.release()
        for _ in range(2):
            await lock.acquire()
            await start(release())
            assert not await lock.locked()

    run_client(program, partitions=1)


@pytest.mark.parametrize("checks_held", [False, True])
def test_waiter_passes_an_unreleased_loss_only_if_it_does_not_rely_on_held(checks_held):
    async def program(kv):
        lock = kv.lock("job")

        async def tick():
            return (checks_held and lock.held) or await lock.acquire()

        ticks = [unrelated(tick()), unrelated(tick())]
        _, (waiter,) = await asyncio.wait(ticks, timeout=1)
        with warnings.catch_warnings(action="ignore"):
            await kv.break_lock("job", token=lock.token)
            await asyncio.sleep(1)
            assert await lock.locked() == waiter.done() == (not checks_held)
            await lock.release()
        assert await waiter
        await lock.release()
        assert not await lock.locked()

    run_client(program, partitions=1)


@pytest.mark.parametrize("wrap", [wait_for, asyncio.shield])
def test_block_that_acquires_again_through_a_wrapper_is_cancelled_on_loss(wrap):
    async def block(kv):
        async with kv.lock("job", cancel_on_loss=True) as lock:
            await lock.release()
            await kv.break_lock("job", token=await wrap(lock.acquire()))
            await asyncio.sleep(20)
            raise AssertionError("the block was not cancelled")

    async def program(kv):
        with pytest.raises(LockLost):
            await block(kv)

    run_client(program, partitions=1)


def test_exit_of_a_released_block_keeps_the_lock_of_a_running_child():
    async def program(kv):
        async def work():
            await lock.acquire()
            await asyncio.sleep(5)
            assert lock.owned
            await lock.release()

        with suppress(Locked):
            async with kv.lock("job", timeout=1) as lock:
                child = asyncio.create_task(work())
                await lock.release()
                await asyncio.sleep(1)
                await lock.acquire()
        await child

    run_client(program, partitions=1)


@pytest.mark.parametrize("acquires_again", [False, True])
@pytest.mark.parametrize("is_also_cancelled", [False, True])
def test_block_that_releases_when_cancelled_on_loss_reports_the_loss(
    acquires_again, is_also_cancelled
):
    async def block(kv):
        async with kv.lock("job", cancel_on_loss=True) as lock:
            try:
                await kv.break_lock("job", token=lock.token)
                await asyncio.sleep(20)
            finally:
                await lock.release()
                if acquires_again:
                    await lock.acquire()
                if is_also_cancelled:
                    asyncio.current_task().cancel()
                    await asyncio.sleep(1)

    async def program(kv):
        (error,) = await asyncio.gather(block(kv), return_exceptions=True)
        assert type(error) is (asyncio.CancelledError if is_also_cancelled else LockLost)
        assert not await kv.lock("job").locked()

    run_client(program, partitions=1)


def test_waiters_behind_an_unreleased_loss_proceed_in_order():
    async def program(kv):
        lock = kv.lock("job")
        order = []

        async def tick(number):
            await asyncio.sleep(number * 0.037)
            assert not lock.held
            await lock.acquire()
            order.append(number)
            await lock.release()

        await kv.break_lock("job", token=await unrelated(lock.acquire()))
        await lock.lost.wait()
        with warnings.catch_warnings(action="ignore"):
            ticks = [unrelated(tick(number)) for number in range(20)]
            await asyncio.sleep(2)
            await lock.release()
            await asyncio.gather(*ticks)
        assert order == sorted(order)

    run_client(program, partitions=1)


def test_block_that_fails_to_acquire_again_keeps_the_lock_of_an_ended_task():
    async def program(kv):
        lock = kv.lock("job")

        async def block():
            async with lock:
                await lock.release()
                await unrelated(lock.acquire())  # like another task's `wait_for` in Python 3.11
                assert not await lock.acquire(timeout=1)

        with pytest.raises(InvalidRequest, match="not held"):
            await block()
        assert await lock.locked()
        await lock.release()

    run_client(program, partitions=1)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_block_that_fails_to_acquire_again_keeps_the_wrapped_acquisition_of_a_child(is_wrapped):
    async def program(kv):
        async def work():
            await asyncio.shield(lock.acquire())
            await asyncio.sleep(20)
            assert await lock.locked()
            await lock.release()

        with suppress(Locked, TimeoutError):
            async with kv.lock("job", timeout=10) as lock:
                child = asyncio.create_task(work())
                await lock.release()
                await asyncio.sleep(1)
                await (wait_for(lock.acquire()) if is_wrapped else lock.acquire())
        await child

    run_client(program, partitions=1)


def test_block_releases_an_acquisition_of_a_child_that_follows_a_failed_try():
    async def program(kv):
        async def acquire():
            await lock.acquire()

        async with kv.lock("job") as lock:
            await lock.release()
            async with kv.lock("job"):
                assert not await lock.try_acquire()
            await asyncio.create_task(acquire())
        assert not await lock.locked()

    run_client(program, partitions=1)


def test_tasks_do_not_own_a_lock_through_the_generator_that_runs_their_loop():
    async def fail():
        raise KeyError

    async def acquire(lock):
        with pytest.raises(KeyError):
            await asyncio.create_task(fail())
        return await lock.try_acquire()

    async def acquire_in_expression(lock):
        # After the exception, the expression's parent frame is that of the event loop.
        results = (await acquire(lock) for _ in range(1))
        async for result in results:
            acquired.append(result)

    async def program(kv):
        lock = kv.lock("l", reentrant=True)
        for _ in range(2):
            await asyncio.create_task(acquire_in_expression(lock))
        await lock.release()

    def run():
        yield run_client(program, partitions=1)

    acquired = []
    list(run())
    assert acquired == [True, False]


async def state_of(lock):
    return lock.held, lock.lost.is_set(), lock.token


@pytest.mark.parametrize("is_resumed", [False, True])
def test_target_of_a_lost_block_never_describes_its_successor(is_resumed):
    async def program(kv):
        shared = kv.election("job").campaign()
        with suppress(LockLost):
            async with shared as stale:
                if is_resumed:
                    await stale.release()
                    await stale.acquire()
                await lose(kv, stale)
        async with shared as successor:
            assert await unrelated(state_of(successor)) == (True, False, shared.token)
            assert (stale.held, stale.lost.is_set()) == (False, True)
            for call in (state_of(stale), stale.proclaim("late")):
                with pytest.raises(InvalidRequest, match="not held"):
                    await unrelated(call)

    run_client(program, partitions=1)


def test_target_of_an_ended_block_is_not_held_until_it_is_acquired_itself():
    async def program(kv):
        shared = kv.lock("job")
        async with shared as earlier:
            assert earlier in {shared}
        async with shared:
            with pytest.raises(InvalidRequest, match="not held"):
                await unrelated(state_of(earlier))
        async with earlier:
            assert earlier.token == shared.token

    run_client(program, partitions=1)


def test_target_of_a_reentry_stays_valid_in_the_outer_block():
    async def program(kv):
        shared = kv.lock("job", reentrant=True)
        async with shared:
            async with shared as inner:
                token = inner.token
            assert await unrelated(state_of(inner)) == (True, False, token)

    run_client(program, partitions=1)


def test_leader_campaigns_again_after_a_resource_rejects_its_token():
    async def program(kv):
        resource = FencedResource()
        tokens = []

        async def lead(leadership):
            tokens.append(leadership.token)
            if len(tokens) == 1:
                await kv.break_lock("job", leadership.token)
                async with kv.election("job").campaign() as rival:
                    with resource.access(rival.token):
                        tokens.append(rival.token)
            with resource.access(leadership.token):
                return len(tokens)

        with warnings.catch_warnings(action="ignore"):  # the rival runs in the leader's task
            assert await kv.run_as_leader("job", lead) == 3

    run_client(program, partitions=1)


@pytest.mark.parametrize("start", [asyncio.create_task, unrelated])
def test_helper_from_before_a_release_cannot_write_after_the_block_acquires_again(start):
    async def program(kv):
        async def write(delay):
            await asyncio.sleep(delay)
            await kv.put("k", str(delay), holding=held)

        async with kv.lock("job") as held:
            stale = start(write(5))
            await held.release()
            await held.acquire()
            await asyncio.create_task(write(0))
            with pytest.raises(LockLost):
                await stale

    run_client(program, partitions=1)


def test_event_of_a_target_follows_only_its_own_block():
    async def program(kv):
        shared = kv.lock("job")
        with suppress(LockLost):
            async with shared as held:
                event = held.lost
                monitor = unrelated(event.wait())
                await shared.release()
                await shared.acquire()
                await kv.break_lock("job", held.token)
        async with shared:
            assert await monitor
            assert event.is_set()
        async with held:
            assert not event.is_set()

    run_client(program, partitions=1)


def test_target_reports_the_loss_of_an_acquisition_by_a_child_task():
    async def program(kv):
        async def acquire():
            await shared.acquire()

        shared = kv.read_write_lock("job").read()
        with suppress(LockLost):
            async with shared as held:
                monitor = unrelated(held.lost.wait())
                await shared.release()
                await asyncio.create_task(acquire())
                await unrelated(shared(asyncio.sleep)(0))  # another reader
                await kv.break_lock("job", held.token)
        assert await monitor
        assert held.lost.is_set()

    run_client(program, partitions=1)


def test_helper_of_a_reentrant_block_can_write_only_while_the_token_is_unchanged():
    async def program(kv):
        async def write(target):
            await kv.put("k", "v", holding=target)

        shared = kv.lock("job", reentrant=True)
        async with shared as outer:
            async with shared as inner:
                await shared.release()
                await shared.acquire()
                await unrelated(write(inner))
            await shared.release()
            await shared.acquire()
            async with shared:
                await shared.release()
                with pytest.raises(LockLost):
                    await unrelated(write(outer))
                await shared.acquire()

    run_client(program, partitions=1)


def test_helper_releases_the_permit_of_its_target():
    async def program(kv):
        shared = kv.semaphore("pool", permits=2).permit()
        token = await unrelated(shared.acquire())
        async with shared as held:
            await held.release()
            await held.acquire()
            await unrelated(held.release())
            assert [info.token for info in await kv.locks("pool")] == [token]
            await held.acquire()
        await shared.release()

    run_client(program, partitions=1)


def balanced_programs(length, count=0, blocks=0):
    """Yield the valid `RLock` programs: "[" and "]" are a block, "a" acquires and "r" releases."""
    if length == count == blocks == 0:
        yield ""
    elif min(count, blocks) >= 0 and max(count, blocks) <= length:
        for step, counted, nested in (("[", 1, 1), ("]", -1, -1), ("a", 1, 0), ("r", -1, 0)):
            for rest in balanced_programs(length - 1, count + counted, blocks + nested):
                yield step + rest


def test_reentrant_lock_counts_like_an_rlock():
    async def program(kv):
        for steps in ["[r[raar]a]", *balanced_programs(8)]:
            lock = kv.lock(steps, reentrant=True)
            leave = partial(lock.__aexit__, None, None, None)
            calls = {"[": lock.__aenter__, "]": leave, "a": lock.acquire, "r": lock.release}
            count = 0
            for step in steps:
                await calls[step]()
                count += 1 if step in "[a" else -1
                assert lock.held == (count > 0), steps
        assert not await kv.locks()

    run_client(program, partitions=1)


def test_release_undoes_the_latest_acquire_although_it_resumed_an_outer_block():
    async def program(kv):
        lock = kv.lock("job", reentrant=True)
        async with lock:
            await lock.release()
            with suppress(KeyError):
                async with lock:
                    for step in (lock.release, lock.acquire, lock.acquire, lock.release):
                        await step()
                    raise KeyError
            assert not lock.held
            await lock.acquire()

    run_client(program, partitions=1)


def test_release_in_a_generator_ends_its_own_permit():
    async def program(kv):
        permit = kv.semaphore("pool", permits=2).permit()

        async def pause():
            async with permit:
                await permit.release()
                yield [info.token for info in await kv.locks("pool")]
                await permit.acquire()

        token = await permit.acquire()
        assert [tokens async for tokens in pause()] == [[token]]
        await permit.release()

    run_client(program, partitions=1)


def test_unrelated_release_of_lost_holds_does_not_warn_that_the_lock_stays_held():
    async def program(kv):
        lock = kv.lock("job")
        are_lost = asyncio.Event()

        async def acquire_and_lose():
            await lock.acquire()
            await lose(kv, lock)
            await are_lost.wait()
            assert not lock.owned

        holders = [unrelated(acquire_and_lose()) for _ in range(2)]
        await asyncio.sleep(8)
        are_lost.set()
        await asyncio.gather(*holders)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            await unrelated(lock.release())
        assert not await lock.locked()

    run_client(program)
