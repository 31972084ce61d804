"""The child processes of an application's test use the node and the namespace of that test."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import UNREACHABLE

APPLICATION = """
import multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
import kvorum

if multiprocessing.parent_process() is None:
    multiprocessing.set_start_method("forkserver")  # fails if the plugin has set a method
EARLY_CONTEXT = multiprocessing.get_context()

def in_child(function, context=None):
    with ProcessPoolExecutor(1, mp_context=context) as pool:
        return pool.submit(function).result()

def count_visit():
    with kvorum.Client() as kv:
        kv.increment("visits")

def endpoints():
    return os.environ["KVORUM_ENDPOINTS"]
"""

TESTS = """
import os, pytest
from shop import EARLY_CONTEXT, count_visit, endpoints, in_child

def test_that_starts_the_fork_server():
    assert in_child(endpoints) == endpoints()

@pytest.mark.parametrize("context", [None, EARLY_CONTEXT])
def test_shared_node(kvorum_client, context):
    in_child(count_visit, context)
    assert kvorum_client.get("visits").text == "1"

@pytest.mark.kvorum_cluster(nodes=1)
def test_own_cluster(kvorum_cluster):
    assert in_child(endpoints) == kvorum_cluster.endpoints

def test_fork_server_is_used_again(pytestconfig):
    assert in_child(endpoints) == endpoints()
    assert (in_child(os.getppid) == os.getpid()) == pytestconfig.getini("kvorum_redirect")
"""

SCRIPT = """
import kvorum.testing
from shop import endpoints, in_child

real = in_child(endpoints)
node = kvorum.testing.redirect_clients()
assert in_child(endpoints) == node.endpoints != real
"""


def run_python(directory: Path, *arguments: str) -> str:
    (directory / "shop.py").write_text(APPLICATION)
    inherited = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=inherited | {"KVORUM_ENDPOINTS": UNREACHABLE},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("redirect", ["false", "true"])
@pytest.mark.rotated(after=1)
def test_children_of_a_pytest_test_use_its_node(tmp_path: Path, redirect: str) -> None:
    (tmp_path / "test_shop.py").write_text(TESTS)
    assert "5 passed" in run_python(tmp_path, "-m", "pytest", "-o", f"kvorum_redirect={redirect}")


def test_children_use_the_node_of_redirect_clients(tmp_path: Path) -> None:
    run_python(tmp_path, "-c", SCRIPT)
