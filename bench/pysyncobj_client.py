"""A PySyncObj node with a journal, and the client, which is itself a node.

    python -m bench.pysyncobj_client JOURNAL ADDRESS OTHER OTHER

PySyncObj has no client: programs embed a node and call its replicated methods. Two nodes run as
separate processes, and the client process is the third. Any of them may become leader.

The journal is a memory-mapped file that is never synced, so acknowledged writes survive a process
crash but not a machine crash, a weaker guarantee than the other systems give. Gets read the local,
possibly stale copy and are not measured.

PySyncObj is not installed for the tests, so it is imported when a node starts.
"""

import asyncio
import importlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from bench.load import FAILURE_PAUSE_SECONDS, Mismatch

PATIENCE_SECONDS = 5


class Refused(Exception):
    """The node failed to commit a command."""


def begin(journal: str, address: str, *others: str) -> Any:
    """Start a node in its own thread and return its replicated object."""
    library: Any = importlib.import_module("pysyncobj")

    class Items(library.SyncObj):  # type: ignore[misc]
        """The replicated dictionary."""

        def __init__(self) -> None:
            super().__init__(address, others, library.SyncObjConf(journalFile=journal))
            self._items: dict[bytes, bytes] = {}

        @library.replicated  # type: ignore[untyped-decorator]
        def put(self, key: bytes, value: bytes) -> None:
            self._items[key] = value

        @library.replicated  # type: ignore[untyped-decorator]
        def increment(self, key: bytes) -> None:
            self._items[key] = b"%d" % (int(self._items[key]) + 1)

        @library.replicated  # type: ignore[untyped-decorator]
        def replace(self, key: bytes, old: bytes, new: bytes) -> bool:
            if self._items.get(key) != old:
                return False
            self._items[key] = new
            return True

        def get(self, key: bytes) -> bytes | None:
            return self._items.get(key)

    return Items()


class PySyncObjConnection:
    """The third node."""

    passing: tuple[type[Exception], ...] = (Refused, Mismatch, TimeoutError)

    def __init__(self, place: str) -> None:
        self._node = begin(*place.split())
        self._loop = asyncio.get_running_loop()

    async def _done(self, method: Callable[..., object], *arguments: bytes) -> object:
        """Wait for the result of a replicated call. It may never arrive after a leader change."""
        answer: asyncio.Future[object] = self._loop.create_future()

        def settle(result: object, error: int) -> None:
            if answer.done():
                return
            if error:
                answer.set_exception(Refused(error))
            else:
                answer.set_result(result)

        def on_result(result: object, error: int) -> None:
            self._loop.call_soon_threadsafe(settle, result, error)

        method(*arguments, callback=on_result)
        async with asyncio.timeout(PATIENCE_SECONDS):
            return await answer

    async def put(self, key: bytes, value: bytes, /) -> object:
        return await self._done(self._node.put, key, value)

    async def _put_at_last(self, key: bytes, value: bytes) -> None:
        """Put with retries, because heavy load causes leader changes."""
        while True:
            try:
                await self.put(key, value)
            except (Refused, TimeoutError):
                await asyncio.sleep(FAILURE_PAUSE_SECONDS)
            else:
                return

    async def get(self, key: bytes, /) -> object:
        return self._node.get(key)

    async def increment(self, key: bytes, /) -> object:
        return await self._done(self._node.increment, key)

    async def replace(self, key: bytes, old: bytes, new: bytes, /) -> object:
        if not await self._done(self._node.replace, key, old, new):
            raise Mismatch(key)
        return None

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        return await asyncio.gather(*map(self._put_at_last, items.keys(), items.values()))

    async def close(self) -> None:
        self._node.destroy()


if __name__ == "__main__":
    node = begin(*sys.argv[1:])
    threading.Event().wait()
