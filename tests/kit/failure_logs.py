"""Keeps the logs of the nodes and other programs of a failed test."""

import contextlib
import os
import re
import shutil
from pathlib import Path

LINES_SHOWN = 30
LINE_LENGTH_MAX = 400


def keep_logs(directory: Path, since: float, target: Path) -> list[tuple[str, str]]:
    """Copy the logs below `directory` that were modified at or after `since` into `target`.

    Return the path and the last lines of each copy.
    """
    tails = []
    for parent, _, names in os.walk(directory):
        # The binary logs of the storage engine have numbers as names.
        for name in sorted(name for name in names if re.fullmatch(r"\D.*\.log", name)):
            log = Path(parent, name)
            with contextlib.suppress(OSError):  # its program may still be deleting files
                if log.is_file() and log.stat().st_mtime >= since:
                    copy = target / log.relative_to(directory)
                    copy.parent.mkdir(parents=True, exist_ok=True)
                    shutil.copyfile(log, copy)
                    lines = copy.read_text(errors="replace").splitlines()[-LINES_SHOWN:]
                    tails.append((str(copy), "\n".join(line[:LINE_LENGTH_MAX] for line in lines)))
    return tails
