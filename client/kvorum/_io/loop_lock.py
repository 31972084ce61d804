"""An `asyncio.Lock` for objects that outlive an event loop."""

import asyncio


class LoopLock:
    """Provides a new lock for each successive event loop, because a lock works in only one."""

    def __init__(self) -> None:
        self._latest: tuple[asyncio.AbstractEventLoop, asyncio.Lock] | None = None

    def current(self) -> asyncio.Lock:
        loop = asyncio.get_running_loop()
        latest = self._latest
        if latest is None or latest[0] is not loop:
            latest = self._latest = (loop, asyncio.Lock())
        return latest[1]
