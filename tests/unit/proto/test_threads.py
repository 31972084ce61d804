"""Blocking calls after the event loop's thread pool is shut down."""

import asyncio
import threading

import pytest

from kvorum_proto.runtime.threads import in_thread


async def test_call_without_thread_pool_runs_in_another_thread() -> None:
    await asyncio.get_running_loop().shutdown_default_executor()
    assert await in_thread(threading.get_ident) != threading.get_ident()
    with pytest.raises(ValueError, match="invalid literal"):
        await in_thread(lambda: int("x"))
