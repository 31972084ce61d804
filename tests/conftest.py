"""Setup that makes all tests independent of the machine and of how they were started.

Hypothesis deadlines are disabled, so that only a test's timeout limits its duration.

Shells and many CI servers start background jobs with SIGINT and SIGQUIT ignored, and ``nohup``
ignores SIGHUP. Child processes inherit that and cannot trap these signals in a shell, so signal
tests would fail or hang. This module restores the signals.

The ``full_disk`` fixture provides a completely filled tmpfs, so that write errors come from the
kernel. Tests of a failing standard output could use ``/dev/full``, but some machines lack it.
"""

import asyncio
import gc
import os
import re
import signal
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest
import uvloop
from hypothesis import settings

from tests.chaos.disks import Disk
from tests.chaos.permission import need_mounts
from tests.chaos.topology import NAME_PREFIX
from tests.kit.failure_logs import keep_logs

SMALL_BYTES = 64 << 10

LONGEST_FILES = (
    "tests/simulator/mutants/test_mutants.py",
    "tests/integration/upgrades/test_rolling_upgrade.py",
    "tests/deploy/test_guide.py",
    "tests/etcd/test_kubernetes.py",
    "tests/integration/recovery/test_archive_disaster.py",
    "tests/etcd/test_patroni.py",
    "tests/etcd/test_mirror.py",
    "tests/chaos/test_chaos.py",
    "tests/chaos/test_pods.py",
    "tests/integration/upgrades/test_secure_upgrade.py",
    "tests/integration/cluster/test_moving_partitions.py",
    "tests/integration/cluster/test_faults.py",
    "tests/integration/cli/test_bench.py",
    "tests/deploy/test_prometheus.py",
    "tests/soak/test_soak.py",
    "tests/integration/recovery/test_salvage.py",
    "docs/examples/test_shop.py",
    "tests/unit/cli/test_cli_held_command.py",
    "tests/deploy/test_kubernetes.py",
    "tests/deploy/test_control_plane.py",
)
"""The files that start first, so that no worker finishes long after the others."""

SPLIT_FILES = ("tests/integration/upgrades/test_rolling_upgrade.py",)
"""The files whose tests may run on different workers."""

STARTED_AT = pytest.StashKey[float]()

settings.register_profile("random", deadline=None, derandomize=False)
settings.register_profile("kvorum", deadline=None, derandomize=True)
settings.load_profile("kvorum")


def pytest_asyncio_loop_factories(
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Select the event loops by the marks of a test. Marks of its parameters are not visible."""
    if item.get_closest_marker("both_loops"):
        return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    if item.get_closest_marker("uvloop"):
        return {"uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the imported modules and the collected tests from garbage collection.

    They live until the run ends. Scanning them would add a second to each full garbage collection,
    and every node that starts in this process runs one.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """Keep the tests of a file on one worker, except for SPLIT_FILES."""
    from xdist.scheduler import LoadFileScheduling  # `make oldest` lacks xdist

    class Scheduling(LoadFileScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return nodeid if nodeid.startswith(SPLIT_FILES) else super()._split_scope(nodeid)

    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Move the longest files to the front."""
    for item in items:
        if config.getoption("timeout") == 0:  # markers would override the option
            item.add_marker(pytest.mark.timeout(0), append=False)
    ranks = {path: rank for rank, path in enumerate(LONGEST_FILES)}
    items.sort(key=lambda item: ranks.get(item.nodeid.partition("::")[0], len(ranks)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the nodes' logs to the report of a failed test, and copy them to ``build/test-logs``."""
    report = yield
    # File times come from a coarser clock.
    since = item.stash.setdefault(STARTED_AT, call.start - 1)
    if report.failed:
        target = item.config.rootpath / "build/test-logs" / re.sub(r"\W+", "-", item.nodeid)[-200:]
        report.sections += keep_logs(item.config._tmp_path_factory.getbasetemp(), since, target)
    return report


signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)  # reset to the default in children


@pytest.fixture
def full_disk(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory on a full disk, where files can be created but not written."""
    need_mounts()
    disk = Disk(tmp_path / "disk", f"{NAME_PREFIX}-{os.getpid()}", SMALL_BYTES)
    disk.mount()
    try:
        disk.fill(leave_bytes=0)
        yield disk.directory
    finally:
        disk.unmount()
