"""Rule 1 of `ownership`: blocks, their targets, and exit stacks."""

import asyncio
import contextvars
from contextlib import ExitStack, contextmanager

import pytest

from kvorum import (
    InvalidRequest,
    LockLost,
)
from kvorum_cli.commands.lock import taken
from kvorum_cli.exits import Exit, Stop
from tests.integration.coordination.locks.callers import in_other_thread, lose
from tests.unit.client.interrupts import each_interrupt


def test_other_thread_releases_an_acquired_lock_but_not_a_block(blocking):
    lock = blocking.lock("handed over")
    with lock:
        assert in_other_thread(lambda: lock.held)
        with pytest.raises(InvalidRequest, match="only its exit releases it"):
            in_other_thread(lock.release)
    lock.acquire()
    in_other_thread(lock.release)
    assert not lock.locked()


def test_late_write_of_a_route_does_not_borrow_the_next_hold(blocking):
    lock = blocking.lock("late")

    @contextmanager
    def dependency():
        with lock as entered:
            yield entered

    with dependency() as first:
        assert first.owned
    with dependency() as second:
        assert in_other_thread(lambda: (first.held, second.held)) == (False, True)
        with pytest.raises(LockLost, match="released"):
            blocking.put("k", "late", holding=first)
    with first:
        blocking.put("k", "again", holding=first)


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


def test_exit_stack_releases_a_pushed_lock(blocking):
    lock = blocking.lock("pushed")
    with ExitStack() as stack:
        lock.acquire(timeout=1)
        stack.push(lock)
    assert not lock.locked()


@pytest.mark.parametrize("closed", [0, 1])
@pytest.mark.parametrize("is_moved", [False, True])
def test_exit_stack_releases_its_own_permit(blocking, closed, is_moved):
    pool = blocking.semaphore("stacked", permits=2)
    with ExitStack() as first, ExitStack() as second:
        stacks = [first, second]
        targets = [stack.enter_context(pool.permit()) for stack in stacks]
        if is_moved:
            in_other_thread(stacks[closed].pop_all().close)
        else:
            stacks[closed].close()
        assert not targets.pop(closed).held
        assert targets[0].held


def test_interrupted_reentry_keeps_exactly_the_outer_hold(blocking):
    lock = blocking.lock("interrupted", reentrant=True)
    reenter = lock(lambda: None)
    with lock:
        # An interrupted attempt stays in its context until it is garbage collected. In one context,
        # each attempt would add interruption points, and the loop might never reach the last.
        for location in each_interrupt(lambda: contextvars.copy_context().run(reenter)):
            assert lock.owned, location
    assert not lock.locked()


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


def test_helper_reenters_its_lock(blocking):
    @contextmanager
    def locked():
        with blocking.lock("helped", reentrant=True) as lock:
            yield lock

    @locked()
    def tokens():
        with locked() as outer, locked() as inner:
            return {outer.token, inner.token}

    assert len(tokens()) == 1
    assert not blocking.locks("helped")


def test_stack_that_closes_inside_a_block_of_the_same_object_ends_its_own_permit(blocking):
    permit, stack = blocking.semaphore("closed inside", permits=2).permit(), ExitStack()
    in_other_thread(lambda: stack.enter_context(permit))
    with permit as held:
        stack.close()
        assert [info.token for info in blocking.locks("closed inside")] == [held.token]
