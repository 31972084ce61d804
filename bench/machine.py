"""Describe the machine, disk and build that a measurement was made with."""

import os
import platform
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

from kvorum_server.compilation import is_compiled

SYNCS = 200
SYNC_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Machine:
    """The hardware and software of a run. `load` is the one-minute load average before it."""

    processor: str
    cores: int
    memory_gigabytes: float
    kernel: str
    python: str
    is_compiled: bool
    """Whether the server's core is compiled (see ``hatch_build.py``)."""
    sync_us: float
    load: float


def describe(directory: Path) -> Machine:
    """Describe this machine and the disk that holds `directory`."""
    processor = _first("/proc/cpuinfo", "model name")
    memory = int(_first("/proc/meminfo", "MemTotal").split()[0])
    return Machine(
        processor=processor,
        cores=os.cpu_count() or 1,
        memory_gigabytes=round(memory / 1024**2, 1),
        kernel=platform.release(),
        python=platform.python_version(),
        is_compiled=is_compiled(),
        sync_us=round(_sync_us(directory), 1),
        load=round(os.getloadavg()[0], 2),
    )


def resident_megabytes(process: int, *, peak: bool = False) -> float:
    """Return the current or peak resident memory of a process, in units of 1,000,000 bytes."""
    name = "VmHWM" if peak else "VmRSS"
    return int(_first(f"/proc/{process}/status", name).split()[0]) * 1024 / 1e6


def cpu_seconds_of(process: int) -> float:
    """Return the CPU time of a process."""
    # The clock ticks in /proc/PID/stat are too coarse for a run of a tenth of a second.
    # Python lacks clock_getcpuclockid(3), so the clock's id is computed as Linux defines it.
    return time.clock_gettime(~process << 3 | 2)


def _first(path: str, name: str) -> str:
    for line in Path(path).read_text().splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return "0"


def _sync_us(directory: Path) -> float:
    """Return the median time of an fdatasync after a 4 KiB write to a preallocated file."""
    times: list[float] = []
    descriptor = os.open(directory / "sync", os.O_RDWR | os.O_CREAT)
    try:
        os.pwrite(descriptor, bytes(SYNC_BYTES * SYNCS), 0)
        os.fsync(descriptor)
        for number in range(SYNCS):
            os.pwrite(descriptor, os.urandom(SYNC_BYTES), number * SYNC_BYTES)
            started = time.perf_counter()
            os.fdatasync(descriptor)
            times.append(time.perf_counter() - started)
    finally:
        os.close(descriptor)
    return statistics.median(times) * 1e6
