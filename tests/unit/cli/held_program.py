"""A stand-in for ``kvorum lock`` that runs a command under a simulated lock, without a cluster.

Usage: ``python -m tests.unit.cli.held_program TTL LOSS -- COMMAND...``. Renewal stops when the file
LOSS is created, and the lock expires TTL seconds later. If LOSS is "taken", the lock is never
acquired. Before it starts the command, the process prints its PID to standard error so that tests
can send it signals. The environment variable WAIT_CHILDREN stands for ``--wait-children``.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from kvorum_cli.exits import Stop
from kvorum_cli.guarded.held_command import run_while_held


class FakeLock:
    """A simulated lock that expires `ttl` seconds after the `loss` file was modified."""

    def __init__(self, ttl: float, loss: Path) -> None:
        self.lost = asyncio.Event()
        self._ttl = ttl
        self._loss = loss

    @property
    def remaining(self) -> float:
        """The time until the lock expires, in seconds."""
        if not self._loss.exists():
            return self._ttl
        return max(0.0, self._ttl - (time.time() - self._loss.stat().st_mtime))


async def run(ttl: float, loss: str, command: list[str]) -> int:
    """Run `command` under the simulated lock and return its exit code."""

    @asynccontextmanager
    async def take() -> AsyncIterator[FakeLock]:
        sys.stderr.write(f"{os.getpid()}\n")
        if loss == "taken":
            await asyncio.Event().wait()
        yield FakeLock(ttl, Path(loss))
        sys.stderr.write("lock released\n")

    return await run_while_held(
        take(),
        command,
        name="the place",
        ttl=ttl,
        variables=lambda lock, fence: {"TOKEN": "7"},
        wait_children="WAIT_CHILDREN" in os.environ,
    )


if __name__ == "__main__":
    try:
        code = asyncio.run(run(float(sys.argv[1]), sys.argv[2], sys.argv[4:]))
    except Stop as stop:
        sys.stderr.write(f"{stop}\n")
        code = stop.code
    sys.exit(code)
