"""Rule 1 of `ownership`: blocks, their targets, and exit stacks."""

import asyncio
import contextvars
import subprocess
import sys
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
        assert in_other_thread(lambda: (lock.held, lock.owned)) == (True, False)
        with pytest.raises(InvalidRequest, match="block of another thread"):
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
        assert first in {lock}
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


def test_exit_stack_releases_a_pushed_lock(blocking):
    lock = blocking.lock("pushed")
    with ExitStack() as stack:
        lock.acquire(timeout=1)
        stack.push(lock)
    assert not lock.locked()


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


@pytest.mark.parametrize("is_target", [False, True])
def test_other_thread_releases_a_leadership_that_a_stack_has_entered(blocking, is_target):
    leadership = blocking.election("step down").campaign()
    stack = ExitStack()
    target = stack.enter_context(leadership)
    in_other_thread((target if is_target else leadership).release)
    assert not leadership.locked()
    with blocking.election("step down").campaign() as successor:
        with pytest.raises(InvalidRequest, match="is not held"):
            stack.close()
        assert successor.held


def test_other_thread_releases_each_manual_entry_of_a_reentrant_lock(blocking):
    lock = blocking.lock("entered twice", reentrant=True)
    lock.__enter__()
    lock.__enter__()
    in_other_thread(lock.release)
    assert lock.locked()
    in_other_thread(lock.release)
    assert not lock.locked()


def test_other_thread_releases_through_the_target_of_a_statement(blocking):
    permit = blocking.semaphore("targets", permits=2).permit()
    with permit as first, permit as second:
        in_other_thread(first.release)
        assert [info.token for info in blocking.locks("targets")] == [second.token]
        permit.acquire()


PLAIN_BLOCKS = """
import asyncio, sys, threading, kvorum

def work(lock):
    return lock.held, lock.owned, lock.token, lock.remaining, lock.lost.is_set()

def with_client():
    with kvorum.Client(sys.argv[1], timeout=30) as kv:
        lock = kv.lock("plain", reentrant=True)
        kv.put("k", "v")
        seen.clear()
        with lock as held, lock:
            work(lock)
            kv.put("k", "v", holding=[lock, held])
        lock(work)(lock)
        print(seen)

async def with_async_client():
    async with kvorum.AsyncClient(sys.argv[1], timeout=30) as kv:
        lock = kv.lock("plain", reentrant=True)
        await kv.put("k", "v")
        seen.clear()
        async with lock as held, lock:
            work(lock)
            await kv.put("k", "v", holding=[lock, held])
        await lock(asyncio.sleep)(0)
        print(seen)
        await lock.release(await lock.acquire())
        print(seen)

seen = set()
WALKS = {"_application_frames"}
for install in sys.setprofile, threading.setprofile:
    install(lambda frame, *_: seen.update(WALKS & {frame.f_code.co_name}))
with_client()
asyncio.run(with_async_client())
"""


def test_statement_and_decorator_outside_generators_do_not_walk_the_stack(cluster):
    command = [sys.executable, "-c", PLAIN_BLOCKS, cluster.endpoints]
    output = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    # The last line shows that the hook would notice a walk.
    assert output.splitlines() == ["set()", "set()", "{'_application_frames'}"]
