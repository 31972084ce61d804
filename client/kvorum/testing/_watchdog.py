"""A small process that kills a test cluster and deletes its data when the test process ends.

The nodes join the watchdog's process group. Cleanup therefore also works if the test process is
killed with SIGKILL, and if a node is paused. This file runs as a script without site-packages, so
it can import only the standard library.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

POLL_SECONDS = 0.2


@contextmanager
def watchdog(directory: Path) -> Iterator[int]:
    """Run the watchdog during the block, and yield the id of its process group.

    Every process in that group is killed when the block ends. If the current process dies inside
    the block, the watchdog kills them and also deletes `directory`.
    """
    command = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(directory)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0
    ) as process:
        try:
            yield process.pid
        finally:
            # Kill the whole group, because the nodes of a cluster that was never closed still run.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)


def _clean_up_after(parent: int, directory: str) -> None:
    """Wait until `parent` exits, then kill this process group and delete `directory`."""
    # When the parent dies, the kernel sends SIGHUP to the group if a node in it is paused.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    # Standard input is a pipe that ends when the parent exits. That alone is not enough, because a
    # forked child of the parent may keep the pipe open.
    while os.getppid() == parent:
        if select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
            break
    group = os.getpid()
    # This process leads the group and cannot leave it, so this process would be killed too. A child
    # therefore leaves the group, kills the group, and deletes the data.
    if os.fork() == 0:
        os.setsid()
        try:
            os.killpg(group, signal.SIGKILL)
        finally:
            shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    _clean_up_after(int(sys.argv[1]), sys.argv[2])
