"""Tests of the pytest plugin. Each runs pytest on a temporary project, as a user would."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvorum_pytest
from tests.kit.cluster import UNREACHABLE

ROOT = Path(__file__).resolve().parents[3]
GUIDE = (ROOT / "docs/guide/testing.md").read_text(encoding="utf-8")
DEVELOPER = {"KVORUM_ENDPOINTS": UNREACHABLE, "KVORUM_TLS_CA": "missing.pem"}
"""The environment of a developer who also works with another cluster."""


def run_pytest(directory: Path, source: str, *arguments: str) -> str:
    """Run `source` as the only test file of a project in `directory`, and return the output."""
    (directory / "test_app.py").write_text(source, encoding="utf-8")
    (directory / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope=function")
    inherited = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "--strict-markers", *arguments]
    done = subprocess.run(
        command, cwd=directory, env=inherited | DEVELOPER, capture_output=True, text=True
    )
    return done.stdout + done.stderr


def check_all_pass(directory: Path, source: str, *arguments: str) -> None:
    output = run_pytest(directory, source, *arguments)
    count = len(re.findall(r"^(async )?def test_", source, re.MULTILINE))
    assert re.search(rf"^{count} passed in .*\n\Z", output, re.MULTILINE), output


def test_unused_plugin_imports_and_changes_nothing(tmp_path: Path) -> None:
    source = """
import os, sys
def test_other(request):
    assert [name for name in sys.modules if name.startswith("kvorum")] == ["kvorum_pytest"]
    assert not [name for name in request.fixturenames if "kvorum" in name]
    assert os.environ["KVORUM_TLS_CA"] == "missing.pem"
"""
    check_all_pass(tmp_path, source)


def test_guide_examples_pass_with_xdist(tmp_path: Path) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
    check_all_pass(tmp_path, "\n".join(blocks), "--numprocesses=2")


ISOLATION = """
import os, pytest
seen, locks = [], []

async def use(kv):
    assert await kv.count() == 0
    await kv.put("key", "value")
    locks.append(kv.lock("never released"))
    await locks[-1].acquire()
    await kv.watch("never closed").__aenter__()
    seen.append(await kv.endpoints())

@pytest.mark.asyncio
async def test_first(kvorum_async_client, kvorum_client, kvorum_namespace):
    await use(kvorum_async_client)
    assert kvorum_client.get("key").text == "value"
    assert os.environ["KVORUM_ENDPOINTS"] == seen[0][0]
    assert os.environ["KVORUM_NAMESPACE"] == kvorum_namespace
    assert "KVORUM_TLS_CA" not in os.environ

@pytest.mark.asyncio(loop_scope="session")
async def test_same_node_new_namespace(kvorum_async_client):
    await use(kvorum_async_client)
    assert seen[0] == seen[1]

def test_environment_is_restored():
    assert os.environ["KVORUM_TLS_CA"] == "missing.pem"
    assert os.environ["KVORUM_ENDPOINTS"] != seen[0][0]
    assert "KVORUM_NAMESPACE" not in os.environ
"""


@pytest.mark.parametrize("mode", ["strict", "auto"])
def test_tests_are_isolated(tmp_path: Path, mode: str) -> None:
    source = ISOLATION.replace("@pytest.mark.asyncio\n", "") if mode == "auto" else ISOLATION
    check_all_pass(tmp_path, source, f"--asyncio-mode={mode}")


def test_failures_show_node_log(tmp_path: Path) -> None:
    source = """
import pytest
def test_fails(kvorum_client):
    assert kvorum_client.get("missing")
@pytest.mark.kvorum_cluster(nodes=1, options=["--tick-ms", "0"])
def test_cannot_start(kvorum_cluster):
    pass
"""
    output = run_pytest(tmp_path, source, "-p", "no:asyncio", "-Wdefault")
    assert re.search(r"(?s)Captured log of kvorum_node n1 call.* serving ", output), output
    assert re.search(r"kvorum: node n1 exited with code 2.*\n.*log of n1.*\n.*tick", output), output


def test_every_fixture_is_prefixed_and_documented() -> None:
    source = Path(kvorum_pytest.__file__).read_text(encoding="utf-8")
    fixtures = re.findall(r"^@pytest.fixture.*\ndef (\w+)", source, re.MULTILINE)
    assert sorted(fixtures) == sorted(re.findall(r"^\| `(kvorum_\w+)` \|", GUIDE, re.MULTILINE))


def test_service_example_and_its_test_fit_in_80_lines() -> None:
    files = [ROOT / "docs/examples" / name for name in ("service.py", "test_service.py")]
    assert sum(len(file.read_text(encoding="utf-8").splitlines()) for file in files) <= 80
