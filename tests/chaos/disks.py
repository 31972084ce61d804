"""Small tmpfs data directories that tests can fill and free.

A full tmpfs causes real ENOSPC errors wherever the node happens to write. The disk is filled by a
file named ``ballast`` next to the node's own files.
"""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

BALLAST = "ballast"
BLOCK_BYTES = 1 << 20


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
        with (self.directory / BALLAST).open("ab", buffering=0) as file:
            while (remaining := self.free_bytes - leave_bytes) > 0:
                with contextlib.suppress(OSError):
                    file.write(bytes(min(remaining, BLOCK_BYTES)))
                    continue
                return

    def free(self) -> None:
        """Delete the ballast file."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.directory / BALLAST)
