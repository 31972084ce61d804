"""A small process that kills a command when its deadline is no longer extended.

``kvorum lock`` could be killed or paused while its command continues and another client acquires
the lock. The CLI therefore sends deadlines to a watchdog through a pipe. If the pipe closes,
the command gets SIGTERM, and SIGKILL after GRACE_SECONDS or at the deadline. If the deadline
passes, the command gets SIGKILL and the watchdog exits with one of OVERDUE_CODES.

An isolated interpreter runs this file as a script with two arguments. The first is the command's
process group ID. The second is the command's value of `MARKER_VARIABLE`. The script imports very
little, to start quickly and use little memory.
"""

import math
import os
import select
import signal
import struct
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

GRACE_SECONDS = 5.0
POLL_SECONDS = 0.01
WAIT_SECONDS_MAX = 0.5
OVERDUE = 3
OVERDUE_WITH_CHILDREN = 4
OVERDUE_CODES = (OVERDUE, OVERDUE_WITH_CHILDREN)
DEADLINE = struct.Struct("d")
"""A deadline on the pipe: a time of :func:`now`."""
DEADLINES_MAX = 512
MARKER_VARIABLE = "_KVORUM_COMMAND"
"""An inherited environment variable that identifies the command's descendants, even orphans.

It does not start with ``KVORUM_``, because nodes validate all such variables.
"""
RLIMIT_LOCKS = 10
"""A resource limit that Linux passes on to child processes, but has not enforced since 2.4.25."""


def now() -> float:
    """Return monotonic seconds that, where possible, include the time of a system suspend."""
    # The clock of kvorum_proto.runtime.clock, which is not imported so that startup stays fast.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def new_marker() -> str:
    """Return a unique value for `MARKER_VARIABLE`. It starts with this process's session ID, which
    the command's descendants also inherit.
    """
    # Keep the markers of enclosing commands. Their watchdogs can kill this command's watchdog, and
    # must then find this command's orphans.
    inherited = os.environ.get(MARKER_VARIABLE, "")
    return f"{os.getsid(0)}:{os.urandom(8).hex()} {inherited}".strip()


def mark(process: int, marker: str) -> None:
    """Also store `marker` in a resource limit of `process`, if the system allows that.

    Descendants keep the limit even if they clear their environment, as ``env -i`` does, or
    overwrite it with a process title. The limit identifies only the innermost command.
    """
    if sys.platform == "linux":
        import resource

        with suppress(OSError, ValueError):  # ValueError: the hard limit is lower
            _, hard = resource.prlimit(process, RLIMIT_LOCKS)
            resource.prlimit(process, RLIMIT_LOCKS, (_limit_of(marker), hard))


def _limit_of(marker: str) -> int:
    _session, random_part = marker.split(maxsplit=1)[0].split(":")
    return int(random_part, 16) // 2  # a limit is a signed 64-bit integer


def guard(group: int, marker: str, pipe: int) -> int:
    """Enforce the deadlines from `pipe` on the process `group`. Return this script's exit code."""
    until = math.inf
    while read := _next(pipe, until):
        (until,) = DEADLINE.unpack(read[-DEADLINE.size :])  # only the latest deadline counts
    is_overdue = now() >= until
    had_children = end(group, marker, until)
    if not is_overdue:
        return 0
    return OVERDUE_WITH_CHILDREN if had_children else OVERDUE


def _next(pipe: int, until: float) -> bytes:
    """Read from `pipe`. Return b"" if it is closed, or if nothing has arrived by `until`."""
    while True:
        left = max(0.0, until - now())
        # Keep each wait short, because select does not count time spent in system suspend.
        timeout = None if left == math.inf else min(left, WAIT_SECONDS_MAX)
        if select.select([pipe], [], [], timeout)[0]:
            return os.read(pipe, DEADLINES_MAX * DEADLINE.size)
        if not left:
            return b""


def end(leader: int, marker: str, until: float) -> bool:
    """Terminate the process `leader`, its group and its descendants. Return whether it had any
    descendants.

    SIGKILL follows SIGTERM after the grace period, but no later than `until`. If `until` has
    passed, only SIGKILL is sent.
    """
    deadline = min(until, now() + GRACE_SECONDS)
    family = process_tree_of([leader], marker)
    groups = _groups_of(leader, family)
    if now() < deadline:
        for group in groups:
            send(group, signal.SIGTERM)
            send(group, signal.SIGCONT)  # a stopped process cannot handle SIGTERM
        while any(send(group, 0) for group in groups) and now() < deadline:
            select.select([], [], [], POLL_SECONDS)
        groups += groups_below(leader, marker)
    # A process can create another group between a scan and its own death.
    killed: set[int] = set()
    while groups:
        for group in groups:
            send(group, signal.SIGKILL)
        killed.update(groups)
        groups = [group for group in groups_below(leader, marker) if group not in killed]
    return len(family) > 1


def groups_below(leader: int, marker: str = "") -> list[int]:
    """Return the process group IDs of the process with the PID `leader` and of its descendants.

    An orphaned descendant in another group is not found if it has started a new POSIX session, as
    daemons do, if it belongs to another user, or if it has not inherited `marker`.
    """
    return _groups_of(leader, process_tree_of([leader], marker))


def _groups_of(leader: int, family: dict[int, int]) -> list[int]:
    # There can be several groups: interactive shells and the `timeout` command create new ones.
    # Keep `leader` first, because a script continues if its current step is killed before it.
    return list(dict.fromkeys([leader, *family.values()]))


def survivors(leader: int, marker: str) -> list[str]:
    """Describe the running processes that `end` would terminate."""
    if not os.path.isdir("/proc"):
        return [f"process group {leader}"] if send(leader, 0) else []
    groups = groups_below(leader, marker)
    members = [pid for pid, _, group, _ in _processes() if group in groups]
    return [description for pid in members if (description := _describe_running(pid))]


def _describe_running(process: int) -> str:
    """Return "PID (name)", or "" if `process` has exited, even if it is still a zombie."""
    try:
        with open(f"/proc/{process}/stat", errors="replace") as file:
            pid_and_name, _, fields = file.read().rpartition(") ")
    except OSError:
        return ""
    return "" if fields.startswith("Z") else f"{pid_and_name})"


def process_tree_of(ancestors: Iterable[int], marker: str = "") -> dict[int, int]:
    """Return a dict from PID to process group ID for `ancestors` and all their descendants.

    `ancestors` are PIDs. Each is assumed to be the leader of its own process group. Processes that
    have inherited `marker` are included too, with their descendants, if they are still in the POSIX
    session that `marker` names.
    """
    processes = list(_processes())
    family = {ancestor: ancestor for ancestor in ancestors}
    # Only its group identifies an orphan whose marker is missing or unreadable, as after `sudo`.
    family |= {
        pid: group for pid, _, group, _ in processes if group in family and _describe_running(pid)
    }
    if marker:
        marked_session = int(marker.partition(":")[0])
        for pid, _, group, session in processes:
            if session == marked_session and _has(pid, marker):
                family[pid] = group
    while children := {  # one generation per iteration
        pid: group for pid, parent, group, _ in processes if parent in family and pid not in family
    }:
        family |= children
    return family


def is_orphaned() -> bool:
    """Return whether no shell can move this process's group to the foreground; False if unknown."""
    own_group, session = os.getpgrp(), os.getsid(0)
    if own_group == session:  # this group regains the terminal after lending it, without a shell
        return False
    parents = {pid: parent for pid, parent, group, _ in _processes() if group == own_group}
    try:
        sessions = {os.getsid(parent) for parent in parents.values() if parent not in parents}
    except OSError:  # a parent has just exited
        return False
    return bool(sessions) and session not in sessions


def _processes() -> Iterator[tuple[int, int, int, int]]:
    """Yield (PID, parent, group, session) for every process; nothing without /proc."""
    for name in os.listdir("/proc") if os.path.isdir("/proc") else ():
        if name.isdigit():
            try:
                with open(f"/proc/{name}/stat", "rb") as file:
                    _state, *numbers = file.read().rpartition(b")")[2].split()[:4]
            except OSError:  # the process has exited
                continue
            parent, group, session = map(int, numbers)
            yield int(name), parent, group, session


def _has(process: int, marker: str) -> bool:
    """Return whether `process` has inherited `marker`. False for a zombie."""
    try:
        with open(f"/proc/{process}/environ", "rb") as file:
            if marker.encode() in file.read():
                return True
        with open(f"/proc/{process}/limits", "rb") as file:
            has_limit = b" %d " % _limit_of(marker) in file.read()
    except OSError:  # the process has exited or belongs to another user
        return False
    return has_limit and bool(_describe_running(process))


def send(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether the group still exists."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:  # the group exists but belongs to another user
        return True
    return True


if __name__ == "__main__":
    sys.exit(guard(int(sys.argv[1]), sys.argv[2], sys.stdin.fileno()))
