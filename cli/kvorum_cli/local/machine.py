"""Check whether this machine's disk, file limits and clock are suitable for a node."""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from kvorum_proto.files.durability import full_sync
from kvorum_proto.runtime.clock import boot_time

SYNCS = 50
SYNC_BYTES = 4096
SYNCING_SECONDS_MAX = 3.0
SLOW_SYNC_MS = 10.0
"""The limit for the median sync time."""
BAD_SYNC_MS = 50.0
"""The limit for the longest sync time: a tenth of the default minimum election timeout."""
FILES_MIN = 4096
FREE_BYTES_MIN = 1 << 30
STEP_SECONDS_MAX = 0.05
"""The largest tolerated jump of the wall clock during the checks."""

Finding = tuple[str, str, str]
"""A problem that ``kvorum doctor`` found on this machine, as (severity, description, remedy)."""


def findings(directory: Path) -> Iterator[Finding]:
    """Run all checks, which takes up to about three seconds."""
    offset = time.time() - boot_time()
    try:
        yield from _disk_findings(directory)
    except OSError as error:
        yield "critical", f"cannot write to {directory}: {error.strerror}", "choose another --data"
    yield from _file_limit_findings()
    step = time.time() - boot_time() - offset
    if abs(step) > STEP_SECONDS_MAX:
        yield (
            "warning",
            f"the clock of this machine just jumped by {step:.2f} s",
            "let chrony or ntpd adjust it gradually",
        )


def sync_times_ms(directory: Path) -> list[float]:
    """Return the sync times of several small writes in `directory`, sorted."""
    times: list[float] = []
    with tempfile.TemporaryFile(dir=directory, prefix=".kvorum-doctor-") as file:
        ends_at = time.perf_counter() + SYNCING_SECONDS_MAX
        while len(times) < SYNCS and time.perf_counter() < ends_at:
            file.write(os.urandom(SYNC_BYTES))
            file.flush()
            begun_at = time.perf_counter()
            full_sync(file.fileno())
            times.append(1000 * (time.perf_counter() - begun_at))
    return sorted(times)


def _disk_findings(directory: Path) -> Iterator[Finding]:
    times = sync_times_ms(directory)
    median = times[len(times) // 2]
    worst = times[-1]
    measured = f"median {median:.1f} ms, maximum {worst:.0f} ms"
    if median > SLOW_SYNC_MS or worst > BAD_SYNC_MS:
        yield (
            "warning",
            f"the disk of {directory} is slow to make writes durable: {measured}",
            "every write waits for a sync: use a dedicated local SSD",
        )
    free = shutil.disk_usage(directory).free
    if free < FREE_BYTES_MIN:
        yield (
            "warning",
            f"{free / (1 << 20):,.0f} MiB are free in {directory}",
            "a node needs several GiB for its log and state, and temporarily twice as much",
        )


def _file_limit_findings() -> Iterator[Finding]:
    if sys.platform == "win32":
        return
    import resource  # Windows does not have this module

    # A node raises its soft limit to the hard limit, so only the hard limit matters.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if limit != resource.RLIM_INFINITY and limit < FILES_MIN:
        yield (
            "warning",
            f"the hard limit on open files in this shell is only {limit:,}",
            f"raise LimitNOFILE or 'ulimit -Hn' to {FILES_MIN:,} or more",
        )
