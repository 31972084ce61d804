"""Tests that terminating a watch also terminates all processes of its event command.

The tests use real processes: a program runs a command in the same way as ``kvorum watch --exec``.
"""

import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvorum_cli.guarded import event_command

PROGRAM = f"""
import asyncio, sys
from {event_command.__name__} import EventCommand

async def run():
    with EventCommand(sys.argv[1]) as command:
        while True:
            await command.run(b"", {{}})

asyncio.run(run())
"""
LATE_SIGNAL_SCRIPT = f"""
import asyncio, os, signal
from {event_command.__name__} import EventCommand

wait = asyncio.to_thread

async def wait_and_hear(*arguments):
    await wait(*arguments)
    os.kill(os.getpid(), signal.SIGTERM)

async def run():
    asyncio.to_thread = wait_and_hear
    with EventCommand("true") as command:
        await command.run(b"", {{}})
        await asyncio.Event().wait()

asyncio.run(run())
"""
"""A program that receives SIGTERM just as its command exits, then waits for another event."""
WAIT_TIMEOUT_SECONDS = 30.0
FORKING_COMMAND = "echo begun; for _ in $(seq 300); do sleep 100 & done; wait"
"""A command that keeps starting child processes."""
SIGTERM_IGNORING_COMMAND = "trap '' TERM; echo begun; exec sleep 1000"


@contextmanager
def running(command: str) -> Iterator[subprocess.Popen[str]]:
    """Run the program and yield its process once `command` has started."""
    arguments = [sys.executable, "-c", PROGRAM, command]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "begun\n"
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    "command",
    [
        FORKING_COMMAND,
        f'sh -c "{SIGTERM_IGNORING_COMMAND}"; true',
        f'(sh -c "{SIGTERM_IGNORING_COMMAND}" &); sleep 1000',
    ],
)
@pytest.mark.slow
def test_sigterm_leaves_no_command_process_running(command: str) -> None:
    with running(command) as process:
        process.terminate()
        assert process.wait() == -signal.SIGTERM
        assert process.stdout is not None
        assert select.select([process.stdout], [], [], WAIT_TIMEOUT_SECONDS)[0], (
            "the pipe is still open"
        )
        assert process.stdout.read() == ""


def test_signal_at_command_exit_is_not_lost() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LATE_SIGNAL_SCRIPT], check=False, timeout=WAIT_TIMEOUT_SECONDS
    )
    assert done.returncode == -signal.SIGTERM
