"""``kvorum lock`` without a cluster: a process that runs a command while it holds something.

``python -m tests.unit.cli.held_program TTL LOSS -- COMMAND...``: what is held lives for TTL seconds
after it was renewed for the last time, and that is when the file LOSS comes into being. With LOSS
"taken" somebody else has it, for ever. Before the command begins, this process says its id on
standard error, for those who want to be cruel to it.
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


class Kept:
    """Something that is held."""

    def __init__(self, ttl: float, loss: Path) -> None:
        self.lost = asyncio.Event()
        self._ttl = ttl
        self._loss = loss

    @property
    def remaining(self) -> float:
        """Seconds."""
        if not self._loss.exists():
            return self._ttl
        return max(0.0, self._ttl - (time.time() - self._loss.stat().st_mtime))


async def run(ttl: float, loss: str, command: list[str]) -> int:
    """Runs the command; the exit code."""

    @asynccontextmanager
    async def take() -> AsyncIterator[Kept]:
        sys.stderr.write(f"{os.getpid()}\n")
        if loss == "taken":
            await asyncio.Event().wait()
        yield Kept(ttl, Path(loss))
        sys.stderr.write("given back\n")

    return await run_while_held(
        take(), command, name="the place", ttl=ttl, variables=lambda kept: {"TOKEN": "7"}
    )


if __name__ == "__main__":
    try:
        code = asyncio.run(run(float(sys.argv[1]), sys.argv[2], sys.argv[4:]))
    except Stop as stop:
        sys.stderr.write(f"{stop}\n")
        code = stop.code
    sys.exit(code)
