"""Run a load program with the client library of any release, and exchange lines with it."""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

from tests.kit.cluster import python_path


class LoadProcess:
    """A running load program. Its traceback appears in the captured standard error."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.input, self._output = process.stdin, process.stdout

    async def line(self) -> str:
        line = await self._output.readline()
        assert line, "the load has failed; see its traceback"
        return line.decode().strip()


@contextlib.asynccontextmanager
async def load_process(
    program: ModuleType, modules: Path | None, *arguments: str
) -> AsyncIterator[LoadProcess]:
    """Run `program` with the release in `modules`, or with the current code if that is None."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", str(program.__file__), *arguments),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": python_path(modules)},
        limit=1 << 24,
    )
    try:
        yield LoadProcess(process)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
