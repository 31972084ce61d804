"""Small tmpfs data directories that tests can fill and free.

A full tmpfs causes real ENOSPC errors wherever the node happens to write. To fill the disk, it is
shrunk, and the remaining space is taken by a file named ``ballast`` next to the node's own files.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

BALLAST = "ballast"
BLOCK_BYTES = 1 << 20
SLACK_BYTES = 256 << 10
"""The extra space that shrinking leaves for concurrent writes; too little to start a flush."""
RESIZE_ATTEMPTS = 10


class Disk:
    """One tmpfs. ``name`` appears in the mount table and identifies the owner."""

    def __init__(self, directory: Path, name: str, size_bytes: int) -> None:
        self.directory = directory
        self._name = name
        self._size_bytes = size_bytes

    def mount(self) -> None:
        """Create the directory if necessary and mount the disk."""
        self.directory.mkdir(parents=True, exist_ok=True)
        size = f"size={self._size_bytes}"
        command = ["mount", "-t", "tmpfs", "-o", size, self._name, str(self.directory)]
        subprocess.run(command, check=True, capture_output=True)

    def unmount(self) -> None:
        """Unmount the disk, discarding its contents."""
        command = ["umount", "--lazy", str(self.directory)]
        subprocess.run(command, check=False, capture_output=True)

    @property
    def free_bytes(self) -> int:
        """The free space."""
        return shutil.disk_usage(self.directory).free

    def fill(self, leave_bytes: int) -> None:
        """Fill the disk until only `leave_bytes` are free."""
        # The space must vanish in one step. A node starts a flush when its disk becomes nearly
        # full, and by design it stops if a gradual fill then makes that flush fail.
        self._resize(lambda: self._used_bytes + leave_bytes + SLACK_BYTES)
        with (self.directory / BALLAST).open("ab", buffering=0) as file:
            while (remaining := self.free_bytes - leave_bytes) > 0:
                with contextlib.suppress(OSError):
                    file.write(bytes(min(remaining, BLOCK_BYTES)))
                    continue
                return

    def free(self) -> None:
        """Delete the ballast file and restore the size of the disk."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.directory / BALLAST)
        self._resize(lambda: self._size_bytes)

    @property
    def _used_bytes(self) -> int:
        return shutil.disk_usage(self.directory).used

    def _resize(self, size_bytes: Callable[[], int]) -> None:
        # The kernel rejects a size below the current usage, which may have just grown.
        for _ in range(RESIZE_ATTEMPTS):
            options = f"remount,size={min(size_bytes(), self._size_bytes)}"
            command = ["mount", "-o", options, str(self.directory)]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            if done.returncode == 0:
                return
        raise OSError(f"cannot resize {self.directory}: {done.stderr}")
