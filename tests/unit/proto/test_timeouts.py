"""The timeout that tolerates an overloaded event loop."""

import asyncio
import time

import pytest

from kvorum_proto.net.timeouts import stepped_timeout


async def test_timeout_expires() -> None:
    with pytest.raises(TimeoutError):
        async with stepped_timeout(0.01):
            await asyncio.Event().wait()


async def test_blocked_loop_does_not_use_up_timeout() -> None:
    started = time.monotonic()
    async with stepped_timeout(0.01):
        for _ in range(4):
            asyncio.get_running_loop().call_soon(time.sleep, 0.02)
            await asyncio.sleep(0)
    assert time.monotonic() - started > 0.01
