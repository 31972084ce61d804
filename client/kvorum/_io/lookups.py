"""The lookups of a client: a task for each name that is due, and the answer for the directory.

Which names are due, and what becomes of an answer, is decided in ``_core.resolution``. What asks
DNS is the ``look_up`` that the client was given (``environment``). Whoever waits for addresses goes
on when ``on_answer`` is called, with those that there were before if DNS has failed.
"""

import asyncio
from collections.abc import Callable

from kvorum._core.directory import Directory
from kvorum._io.channel import LookUp
from kvorum_proto.net.endpoints import Answer, DnsName


class Lookups:
    """Of one client, on the running event loop."""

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
        """Looks up the names that are due."""
        if self._is_stopped:
            return
        for name in self._directory.names.due(self._loop.time()):
            task = self._loop.create_task(self._follow(name), name=f"kvorum lookup of {name}")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _follow(self, name: DnsName) -> None:
        answer = Answer(trouble="was not looked up to the end")
        try:
            answer = await self._look_up(name)
        finally:
            self._directory.looked_up(name, answer, self._loop.time())
            self._on_answer()

    async def settle(self) -> None:
        """Looks up what is due, and waits for all answers."""
        self.begin()
        if self._tasks:
            await asyncio.wait(list(self._tasks))

    def stop(self) -> list[asyncio.Task[None]]:
        """Ends all lookups and begins no more; the tasks that are still at it."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        return list(self._tasks)
