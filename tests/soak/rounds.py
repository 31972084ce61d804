"""Repeats workloads at a fixed rate, and records their results."""

import asyncio
import contextlib
import itertools
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from tests.simulator.checks.checkers import Violation
from tests.soak.apis import REQUEST_ERRORS, Api, describe, is_transient
from tests.soak.evidence import Note, Recorder


class Workloads:
    """The base of a client process, which runs until its standard input is closed."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._stopping = asyncio.Event()

    async def _run_until_stopped(self) -> None:
        print("started", flush=True)
        await _end_of_input()
        self._stopping.set()

    async def _rounds(
        self, rate: float, may_stop: Callable[[], bool] = lambda: True
    ) -> AsyncIterator[int]:
        """Yield round numbers at an average of `rate` per second, without bursts after a delay.

        Stop when the run has ended and `may_stop` returns True.
        """
        due = time.monotonic()
        for number in itertools.count():
            yield number
            due = max(due + random.uniform(0, 2 / rate), time.monotonic())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), due - time.monotonic())
            if self._stopping.is_set() and may_stop():
                return

    async def _repeat(
        self, name: str, rate: float, step: Callable[[int], Awaitable[None]], api: Api | None = None
    ) -> None:
        # A workload must recover from its last error before the load ends.
        has_failed = False
        async for number in self._rounds(rate, lambda: not has_failed):  # noqa: B023
            begin, has_failed = time.monotonic_ns(), False
            try:
                await step(number)
                self._recorder.add(Note("success", name, begin, time.monotonic_ns()))
            except Violation as violation:
                self._recorder.add(
                    Note("violation", name, begin, time.monotonic_ns(), str(violation))
                )
            except REQUEST_ERRORS as error:
                self._note_error(name, begin, error)
                has_failed = is_transient(error)
                if api is not None:
                    await api.disconnect(error)

    def _note_error(self, subject: str, begin_ns: int, error: Exception) -> None:
        kind = "error" if is_transient(error) else "violation"
        self._recorder.add(Note(kind, subject, begin_ns, time.monotonic_ns(), describe(error)))


async def _end_of_input() -> None:
    # A thread that reads the input would keep the process alive after a workload has crashed.
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    await reader.read()
