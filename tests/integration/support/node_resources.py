"""Measure the open files and the memory of a node's process."""

import os
import re
from pathlib import Path

from tests.kit.cluster import (
    NodeProcess,
)


def open_files(node: NodeProcess) -> int:
    """Return the number of open file descriptors of `node`."""
    return len(os.listdir(f"/proc/{node.pid}/fd"))


def memory_mib(node: NodeProcess, field: str) -> int:
    found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())
    assert found is not None
    return int(found[1]) >> 10
