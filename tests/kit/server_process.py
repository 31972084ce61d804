"""Manage a third-party server process, as ``NodeProcess`` does for kvorum nodes.

Its output goes to a log file next to its data, and it is always stopped by PID.
"""

import asyncio
import contextlib
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Self

POLL_SECONDS = 0.002
START_TIMEOUT_SECONDS = 30


class ServerProcess:
    """One process and the command that starts it."""

    def __init__(self, name: str, command: Sequence[str], log_path: Path) -> None:
        self.name = name
        self._command = list(command)
        self._log_path = log_path
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process unless it is running."""
        if self.running:
            return
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    @contextlib.contextmanager
    def started(self) -> Iterator[Self]:
        """Run the process for the duration of the block."""
        self.start()
        try:
            yield self
        finally:
            self.kill()

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    def signal(self, number: signal.Signals, /) -> None:
        """Send a signal to the process."""
        assert self._process is not None, f"{self.name} was never started"
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. Idempotent."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


async def until_listening(address: str) -> None:
    """Wait until `address` accepts connections. Raise TimeoutError if that takes too long."""
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(START_TIMEOUT_SECONDS):
        while True:
            try:
                _, writer = await asyncio.open_connection(host, int(port))
            except OSError:
                await asyncio.sleep(POLL_SECONDS)
            else:
                writer.close()
                return
