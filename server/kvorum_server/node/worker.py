"""Threads that keep blocking disk calls off the event loop.

Log syncs, engine flushes, log reads and row reads have separate workers, so that they do not wait
for each other. An exception stops a worker permanently, because the state of the disk is then
unknown. The event loop decides what happens to the node.
"""

import asyncio
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial

READ_THREADS = 8
THREAD_KEYS_MIN = 16
"""When a read is split among threads, each part except the last has at least this many keys."""

SLICE_SECONDS = 0.005


class Worker:
    """Runs blocking calls one at a time in a background thread.

    Create and stop it on the event loop, which also runs the ``failed`` and ``done`` callbacks.
    """

    def __init__(self, name: str, failed: Callable[[BaseException], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._failed = failed
        self._is_stopped = False
        self._calls: queue.SimpleQueue[tuple[Callable[[], None], Callable[[], None]] | None]
        self._calls = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, call: Callable[[], None], done: Callable[[], None]) -> None:
        """Run `call` in the thread, then `done` on the event loop."""
        self._calls.put((call, done))

    def _run(self) -> None:
        while (work := self._calls.get()) is not None:
            call, done = work
            try:
                call()
            except BaseException as error:  # noqa: BLE001 - the loop stops the node
                self._loop.call_soon_threadsafe(self._failed, error)
                return
            self._loop.call_soon_threadsafe(self._finish, done)

    def _finish(self, done: Callable[[], None]) -> None:
        if not self._is_stopped:
            try:
                done()
            except BaseException as error:  # noqa: BLE001 - a bug or hardware fault stops the node
                self._failed(error)

    def submit_steps(self, steps: Iterator[None], done: Callable[[], None]) -> None:
        """Exhaust `steps` in the thread, then run `done` on the event loop.

        The steps need the GIL. After each ``SLICE_SECONDS``, the thread therefore pauses until the
        event loop has run and submitted the next slice.
        """
        is_finished = False

        def run_slice() -> None:
            nonlocal is_finished
            deadline = time.monotonic() + SLICE_SECONDS
            for _ in steps:
                if time.monotonic() >= deadline:
                    return
            is_finished = True

        def slice_done() -> None:
            if is_finished:
                done()
            else:
                self.submit_steps(steps, done)

        self.submit(run_slice, slice_done)

    def stop(self) -> None:
        """Finish the submitted calls without running their callbacks, and stop the thread."""
        self._is_stopped = True
        self._calls.put(None)
        self._thread.join()


class Readers:
    """Reads rows in several threads, because a disk serves concurrent reads in parallel."""

    def __init__(
        self,
        get_many: Callable[[list[bytes]], list[bytes | None]],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._get_many = get_many
        self._failed = failed
        self._workers: list[Worker] = []

    def read(self, keys: list[bytes], done: Callable[[list[bytes | None]], None]) -> None:
        """Read the rows `keys`, then call `done` with them on the event loop."""
        rows: list[bytes | None] = [None] * len(keys)
        size = max(THREAD_KEYS_MIN, math.ceil(len(keys) / READ_THREADS))
        starts = range(0, len(keys), size)
        left = len(starts)

        def read_part(start: int) -> None:
            rows[start : start + size] = self._get_many(keys[start : start + size])

        def part_done() -> None:
            nonlocal left
            left -= 1
            if not left:
                done(rows)

        while len(self._workers) < len(starts):
            self._workers.append(Worker("read", self._failed))
        for worker, start in zip(self._workers, starts, strict=False):
            worker.submit(partial(read_part, start), part_done)

    def stop(self) -> None:
        """Finish the reads without running their callbacks, and stop the threads."""
        for worker in self._workers:
            worker.stop()
