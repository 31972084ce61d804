"""Coroutines that run without a task."""

import asyncio

import pytest

from kvorum_server.storage.time_slice import stopped_clock
from kvorum_server.transport.http2.stepper import Pending, Stepper
from kvorum_server.transport.pacing import Lane, Pacer


def stepping(*awaitables):
    """Await each argument in a stepper. Return it, and the list of what has happened."""
    steps = []

    async def work():
        try:
            for awaitable in awaitables:
                await awaitable
                steps.append("resumed")
        except asyncio.CancelledError:
            steps.append("cancelled")
            raise

    stepper = Stepper(work(), steps.append, Lane(Pacer(stopped_clock)))
    stepper.step()
    return stepper, steps


async def test_stepper_resumes_immediately_after_a_pending_and_soon_after_a_future():
    pending, future = Pending(), asyncio.Future()
    _, steps = stepping(pending, future)
    pending.complete()
    assert steps == ["resumed"]
    error = ValueError()
    future.set_exception(error)
    await asyncio.sleep(0)
    assert steps == ["resumed", error]


@pytest.mark.parametrize("kind", [Pending, asyncio.Future])
async def test_cancel_interrupts_the_wait(kind):
    stepper, steps = stepping(kind())
    stepper.cancel()
    await asyncio.sleep(0)
    assert steps == ["cancelled"]


@pytest.mark.interpreted
async def test_cancel_waits_for_an_operation_that_cannot_stop():
    class Sent(Pending):
        def abandon(self):
            return False

    sent = Sent()
    stepper, steps = stepping(sent)
    stepper.cancel()
    assert not steps
    sent.complete()
    assert steps == ["cancelled"]


async def test_task_can_await_a_pending():
    pending = Pending()
    asyncio.get_running_loop().call_soon(pending.complete)
    await pending
    assert pending.is_done
