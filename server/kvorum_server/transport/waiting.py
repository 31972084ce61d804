"""Waits for futures without leaving a reference cycle behind."""

import asyncio
from typing import Any


async def wait_for_any(*futures: asyncio.Future[Any], timeout: float | None = None) -> None:
    """Return when one of `futures` is done or `timeout` has passed. Cancel none of them.

    `asyncio.wait` leaves a reference to the waiting task in each future that is
    still pending. A future that belongs to a connection then keeps that connection alive.
    """
    loop = asyncio.get_running_loop()
    woken = asyncio.Event()

    def wake(_: object = None) -> None:
        woken.set()

    timer = None if timeout is None else loop.call_later(timeout, wake)
    for future in futures:
        future.add_done_callback(wake)
    try:
        await woken.wait()
    finally:
        if timer is not None:
            timer.cancel()
        for future in futures:
            future.remove_done_callback(wake)
