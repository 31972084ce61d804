"""Run etcdctl and record its output in a form that is comparable between clusters."""

import asyncio
import contextlib
import os
import re
import shlex
from collections.abc import AsyncIterator

from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
)
from tests.kit.programs import require

NORMALIZATIONS = (
    (r'"(cluster_id|member_id|raft_term|ID|id|lease|leader)":-?\d+', r'"\1":N'),
    (r"(https?://)?127\.0\.0\.1:\d+", "ADDRESS"),
    (r"\b[0-9a-f]{11,16}\b|(?<=job/)\w+|(?<=boss/)\w+", "ID"),
    (r"remaining\(\d+s\)", "remaining(Ns)"),
    (r"took = \S+", "took = T"),
)
"""Replacements for the parts of the output that differ between any two clusters."""


class Etcdctl:
    """Runs etcdctl against one cluster. ``transcript`` has each command with normalized output."""

    def __init__(self, endpoints: str, *options: str) -> None:
        self.endpoints = endpoints
        self._options = options
        self.transcript: list[str] = []

    @contextlib.asynccontextmanager
    async def started(self, command: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run `command` in the background during the block."""
        process = await asyncio.create_subprocess_exec(
            require("etcdctl"),
            *("--endpoints", self.endpoints, *self._options),
            *(f"--{kind}-timeout={WAIT_TIMEOUT_SECONDS}s" for kind in ("dial", "command")),
            *shlex.split(command),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={"PATH": os.environ["PATH"], "ETCDCTL_API": "3"},
        )
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def run(self, command: str, stdin: str = "") -> str:
        """Run `command` to its end, and return its output without the client's log lines."""
        async with self.started(command) as process:
            output, _ = await process.communicate(stdin.encode())
        text = re.sub(r'(?m)^\{"level".*\n', "", output.decode())
        self._record(f"$ {command}\n{text}exit code {process.returncode}")
        return text.strip()

    async def run_all(self, script: str) -> None:
        """Run each line of `script` as a command."""
        for command in script.strip().splitlines():
            await self.run(command.strip())

    async def read(self, process: asyncio.subprocess.Process, count: int) -> list[str]:
        """Return the next `count` lines that the background `process` prints."""
        assert process.stdout is not None
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            lines = [(await process.stdout.readline()).decode().rstrip("\n") for _ in range(count)]
        self._record("\n".join(lines))
        return lines

    def _record(self, text: str) -> None:
        for pattern, replacement in NORMALIZATIONS:
            text = re.sub(pattern, replacement, text)
        self.transcript += text.splitlines()
