"""The helpers for the library's own tasks."""

import asyncio
import gc

import pytest

from kvorum._io.tasks import shielded, start_task


async def test_task_does_not_start_eagerly_with_an_eager_factory():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    task = start_task(asyncio.Event().wait())
    assert not task.get_coro().cr_suspended
    task.cancel()


async def test_shielded_task_that_fails_after_a_cancellation_logs_nothing(caplog):
    future = asyncio.get_running_loop().create_future()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(shielded(future), 0.001)
    future.set_exception(ValueError("too late"))  # raises if the future was cancelled too
    await asyncio.sleep(0)
    del future
    gc.collect()
    assert "too late" not in caplog.text
