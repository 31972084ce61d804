"""Workloads whose cost is the start of a process."""

import sys
import time

from bench.costs.trial import Trial, wait_for_leader
from tests.kit.cluster import free_ports

COMMAND_RUNS = 10
TESTS = """
import pytest

@pytest.mark.parametrize("number", range(100))
def test_put_and_get(kvorum_client, number):
    kvorum_client.put("key", "value")
    assert kvorum_client.get("key")
"""
SHARED_KEYS = """
import kvorum

with kvorum.Client(timeout=60) as kv:
    kv.put_many({{f"shared/{{number}}": "value" for number in range({count})}})
"""
REDIS_FIXTURES = """
import subprocess
import pytest
import redis

@pytest.fixture(scope="session")
def server():
    command = ["redis-server", "--bind", "127.0.0.1", "--port", "{port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        next(line for line in process.stdout if b"Ready to accept" in line)
        yield
        process.kill()

@pytest.fixture
def kvorum_client(server):
    with redis.Redis("127.0.0.1", {port}) as client:
        client.put = client.set
        yield client
        client.flushall()
"""


def completion(trial: Trial) -> None:
    """Complete the name of a command."""
    if trial.is_kvorum:
        shell = {"_KVORUM_COMPLETE": "bash_complete", "COMP_WORDS": "kvorum ", "COMP_CWORD": "1"}
        trial.timed(lambda: trial.cli(**shell), COMMAND_RUNS)
    else:
        trial.timed(lambda: trial.cli("__complete", ""), COMMAND_RUNS)


def help_text(trial: Trial) -> None:
    trial.timed(lambda: trial.cli("--help"), COMMAND_RUNS)


def get(trial: Trial) -> None:
    with trial.serving() as address:
        trial.cli("--endpoints", address, "put", "key", "value")
        trial.timed(lambda: trial.cli("--endpoints", address, "get", "key"), COMMAND_RUNS)


def node(trial: Trial) -> None:
    """Start a server on an empty directory, and wait until it is the leader."""
    with trial.serving():
        trial.seconds = trial.servers_cpu_seconds()


def first_leader(trial: Trial) -> None:
    """Measure the wall time from when all of three new servers listen until there is a leader."""
    with trial.listening(3) as addresses:
        started = time.monotonic()
        wait_for_leader(addresses[0])
        trial.seconds = time.monotonic() - started


def fixture(trial: Trial) -> None:
    """Run 100 tests. kvorum restores the shared keys after each, whereas Redis has none."""
    (trial.directory / "test_application.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest"]
    if trial.is_kvorum:
        fixtures = SHARED_KEYS.format(count=trial.setup.keys // 20)
        command += ["-p", "kvorum_pytest", "-o", "kvorum_redirect=true"]
    else:
        fixtures = REDIS_FIXTURES.format(port=free_ports(1)[0])
    (trial.directory / "conftest.py").write_text(fixtures)
    trial.timed(lambda: trial.run(*command, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"))
