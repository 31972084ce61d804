"""Tests the shard workers as real processes, against a real node."""

import signal
import socket
import subprocess
import sys
import time
from collections import Counter

import pytest
import shards

from kvorum import JSON


def name_of(worker):
    return f"{socket.gethostname()}:{worker.pid}"


@pytest.fixture
def start_worker(kvorum_cluster):
    workers = []

    def start():
        workers.append(subprocess.Popen([sys.executable, shards.__file__, "2"]))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()
        worker.wait()


@pytest.mark.kvorum_cluster(nodes=1)
def test_workers_divide_shards_evenly_and_lose_no_increment(kvorum_cluster, start_worker):
    counts = Counter()

    def wait_for_division(*workers):
        """Check every write until all shards have progressed, each under its expected worker."""
        shares = shards.divide({name_of(worker) for worker in workers})
        expected = {f"shard/{n}".encode(): name for name in shares for n in shares[name]}
        writers = {}
        deadline = time.monotonic() + 30
        while writers != expected:
            assert time.monotonic() < deadline, f"the writers are {writers}, not {expected}"
            if write := watch.next(timeout=1):
                counts[write.key] += 1
                assert write.value["count"] == counts[write.key], "an increment was lost"
                writers[write.key] = write.value["by"]
        return sorted(Counter(writers.values()).values())

    with kvorum_cluster.client() as kv, kv.typed(JSON).watch(prefix="shard/") as watch:
        first, second = start_worker(), start_worker()
        assert wait_for_division(first, second) == [8, 8]

        third = start_worker()
        assert wait_for_division(first, second, third) == [5, 5, 6]

        # A worker is almost always between a read and its write, so it resumes with stale counts.
        first.send_signal(signal.SIGSTOP)
        assert wait_for_division(second, third) == [8, 8]
        first.send_signal(signal.SIGCONT)
        assert wait_for_division(first, second, third) == [5, 5, 6]

        second.kill()
        assert wait_for_division(first, third) == [8, 8]

        # After SIGTERM, the handover does not wait for the TTL.
        third.terminate()
        assert third.wait() == 0
        names = {member.value for member in kv.party("shards").members()}
        names |= {lock.owner for lock in kv.locks()}
        assert names == {name_of(first).encode()}
        assert wait_for_division(first) == [16]
