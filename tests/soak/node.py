"""Run ``kvorum-server`` and sample its allocators, which distinguishes a leak from free memory."""

import ctypes
import sys
import threading
import time
from pathlib import Path

from kvorum_server.__main__ import main as serve
from tests.soak.evidence import Recorder, Sample

SAMPLE_SECONDS = 10.0
MALLINFO = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _Mallinfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in MALLINFO.split())


def main() -> None:
    """Run the node. Its data directory must have its name, and be in the report directory."""
    data, stopped = Path(sys.argv[sys.argv.index("--data") + 1]), threading.Event()
    threading.Thread(target=_sample, args=(data, stopped)).start()
    try:
        serve()
    finally:
        stopped.set()


def _sample(data: Path, stopped: threading.Event) -> None:
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None)  # only in glibc
    with Recorder(data.parent) as recorder:
        while not stopped.is_set():
            now = time.monotonic_ns()
            recorder.add(Sample(now, data.name, "Python blocks", sys.getallocatedblocks()))
            if mallinfo is not None:
                mallinfo.restype = _Mallinfo
                heap = mallinfo()
                recorder.add(Sample(now, data.name, "allocated", heap.uordblks + heap.hblkhd))
            stopped.wait(SAMPLE_SECONDS)
