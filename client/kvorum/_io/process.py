"""Detect forks, also those of uWSGI, which does not run Python's fork hooks."""

import os
import sys

INHERITED = (
    "this object was in use before a fork, so it belongs to the parent process; create a new one "
    "in the child"
)
UWSGI_WARNING = (
    "a kvorum client started its thread in the uWSGI master, so a forked worker can hang; start "
    "uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps"
)

_generation = 0


def current_process() -> int:
    """Return a number that differs from that of every ancestor of this process."""
    return os.getpid() + _generation


def is_unsafe_uwsgi_master() -> bool:
    """Return whether uWSGI will fork this process without regard to its threads."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return False
    is_master = uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())
    return is_master and "py-call-uwsgi-fork-hooks" not in uwsgi.opt


def _after_fork() -> None:
    # A worker can get the process id of an ancestor that has exited.
    global _generation
    _generation += 1 << 32


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
