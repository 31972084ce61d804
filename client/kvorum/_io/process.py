"""Detect forks, also those of uWSGI, which does not run Python's fork hooks."""

import mmap
import os
import sys
from contextlib import suppress

INHERITED = (
    "this object was in use before a fork, so it belongs to the parent process; create a new one "
    "in the child"
)
UWSGI_WARNING = (
    "a kvorum client started its thread in the uWSGI master, so a forked worker can hang; start "
    "uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps"
)
MADV_WIPEONFORK = 18


def _wiped_on_fork() -> memoryview | None:
    """Return an integer cell that the kernel zeroes in a forked child, or None if unsupported."""
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            page.madvise(MADV_WIPEONFORK)
            return memoryview(page).cast("q")
    return None


_generation = 0
"""Added to the process id. Grows by more than any id with each fork that runs Python's hooks."""
_cached = _wiped_on_fork()
"""A cell with the result of `current_process`, or 0. Every read of a `kvorum.View` calls that
function, and a system call would cost more than the read itself.
"""


def current_process() -> int:
    """Return a number that differs from that of every ancestor of this process."""
    if _cached is None:
        return os.getpid() + _generation
    if not (process := _cached[0]):
        process = _cached[0] = os.getpid() + _generation
    return process


def is_unsafe_uwsgi_master() -> bool:
    """Return whether this is a uWSGI master that forks its workers without Python's fork hooks."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    is_master = uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())
    return is_master and "py-call-uwsgi-fork-hooks" not in uwsgi.opt


def _after_fork() -> None:
    # The process id alone is not unique: a worker can get that of an ancestor that has exited.
    global _generation
    _generation += 1 << 32
    if _cached is not None:
        _cached[0] = 0  # an emulator may ignore `madvise`


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
