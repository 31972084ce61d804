"""Run a client's DNS lookups, with one asyncio task per name.

The module `_core.resolution` decides when each name is looked up and how the results are used.
"""

import asyncio
from collections.abc import Callable

from kvorum._core.directory import Directory
from kvorum._io.channel import LookUp
from kvorum._io.tasks import start_task
from kvorum_proto.net.endpoints import Answer, DnsName


class Lookups:
    """Reports each result to `directory`, and then calls `on_answer`, even after a failure."""

    def __init__(
        self, directory: Directory, look_up: LookUp, on_answer: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._directory = directory
        self._look_up = look_up
        self._on_answer = on_answer
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopped = False

    def begin(self) -> None:
        if self._is_stopped:
            return
        for name in self._directory.names.due(self._loop.time()):
            task = start_task(self._resolve(name), name=f"kvorum lookup of {name}")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _resolve(self, name: DnsName) -> None:
        answer = Answer(error_text="lookup was interrupted")
        try:
            answer = await self._look_up(name)
        finally:
            self._directory.looked_up(name, answer, self._loop.time())
            self._on_answer()

    async def finish(self) -> None:
        self.begin()
        if self._tasks:
            await asyncio.wait(list(self._tasks))

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel all lookups permanently, and return the tasks to wait for."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        return list(self._tasks)
