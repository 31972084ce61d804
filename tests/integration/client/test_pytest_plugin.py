"""Tests of the pytest plugin. Each runs pytest on a temporary project, as a user would."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvorum_pytest
from kvorum.testing import Cluster
from tests.kit.cluster import UNREACHABLE

ROOT = Path(__file__).resolve().parents[3]
GUIDE = (ROOT / "docs/guide/testing.md").read_text(encoding="utf-8")
DEVELOPER = {"KVORUM_ENDPOINTS": UNREACHABLE, "KVORUM_TLS_CA": "missing.pem"}
"""The environment of a developer who also works with another cluster."""
REDIRECT = ("-o", "kvorum_redirect=true")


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


@pytest.mark.rotated
def test_guide_examples_pass_with_xdist(tmp_path: Path) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
    # The call of `redirect_clients` stays, to show that it does not disturb the plugin.
    blocks = [block for block in blocks if "unittest.TestCase" not in block]
    check_all_pass(tmp_path, "\n".join(blocks), "--numprocesses=2", *REDIRECT)


ISOLATION = """
import os, kvorum, pytest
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
    async with kvorum.AsyncClient() as application:
        assert (await application.get("key")).text == "value"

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


APPLICATION = """
import asyncio, os, kvorum
from kvorum.limits import KvorumStorage

kv, async_kv = kvorum.Client(timeout=30), kvorum.AsyncClient(timeout=30, namespace="async")
storage = KvorumStorage(timeout=30)
visits, jobs, texts = kv.counter("visits"), kv.queue("jobs"), kv.typed(kvorum.TEXT)
kv.get("connect"), asyncio.run(async_kv.get("connect")), storage.check()

@kv.lock("carts")
def work(observer):
    kv.delete_range(prefix="cart/")
    texts.put("text", "written", ttl=600)
    jobs.put("job")
    assert (visits.add(), jobs.size(), storage.incr("hits", 600)) == (1, 1, 1)
    assert asyncio.run(async_work(observer)) == 1
    assert observer.get("text").text == "written"
    assert observer.count(prefix="limits/") == observer.queue("jobs").size() == 1

@async_kv.lock("work")
async def async_work(observer):
    assert {one.name for one in observer.locks()} == {b"carts", b"async/work"}
    return await async_kv.increment("calls")
"""

REDIRECTED = """
import os, kvorum, pytest, shop

secured = kvorum.Client(tls="missing.pem", user="ann", password_file="missing", cluster_id="ab")
secured.put_many({"cart/seed": "tea", "text": "seed"})
secured.put("cart/expiring", "", ttl=600)
view, later = shop.kv.view(key="text").__enter__(), []
never_released = shop.kv.lock("never released")

def test_first(kvorum_client):
    shop.work(kvorum_client)
    never_released.acquire()

def test_without_fixtures():
    assert [item.text for item in secured.scan()] == ["tea", "seed"]
    assert secured.leases() == ()

def test_own_cluster(kvorum_cluster):
    later.append(kvorum.Client(timeout=30))
    with kvorum_cluster.client(timeout=30) as observer:
        shop.work(observer)
    assert later[0].get("visits").text == "1"
    secured.close()

def test_shared_node_again(kvorum_client):
    shop.work(kvorum_client)
    view.wait_for()
    assert view["text"].text == later[0].get("text").text == "written"
    with pytest.raises(kvorum.ClientClosed):
        secured.get("text")

@pytest.mark.asyncio
async def test_namespace(kvorum_async_client, kvorum_namespace):
    await kvorum_async_client.put("key", "")
    assert await shop.async_kv.count() == 0
    assert shop.kv.get(f"{kvorum_namespace}/key")

def test_explicit_endpoints():
    with kvorum.Client(os.environ["REAL"], timeout=30) as real:
        assert real.get("cart/real")
"""


@pytest.fixture
def real(monkeypatch):
    """A client of the cluster that the developer's environment names."""
    with Cluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        monkeypatch.setenv("REAL", cluster.endpoints)
        monkeypatch.setitem(DEVELOPER, "KVORUM_ENDPOINTS", cluster.endpoints)
        kv.put("cart/real", "tea")
        yield kv


@pytest.mark.parametrize("connects_first", [False, True])
@pytest.mark.rotated(after=1)
def test_redirect_covers_module_level_objects(tmp_path, real, monkeypatch, connects_first):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "conftest.py").write_text("import shop")
    if connects_first:
        monkeypatch.delitem(DEVELOPER, "KVORUM_TLS_CA")
    revision = real.current_revision()
    check_all_pass(tmp_path, REDIRECTED, *REDIRECT, *(["-p", "shop"] if connects_first else []))
    assert real.current_revision() == revision


EXIT_HANDLER = """
import atexit, pathlib, kvorum

kv = kvorum.Client(timeout=30)
kv.put("cart/seed", "tea")

@atexit.register
def empty_carts():
    with kvorum.Client(tls=False, timeout=30) as new:
        new.delete_range(prefix="cart/")
    pathlib.Path("left").write_text(str(kv.count()))

def test_nothing():
    pass
"""


def test_redirect_covers_exit_handlers(tmp_path, real):
    check_all_pass(tmp_path, EXIT_HANDLER, *REDIRECT)
    assert real.get("cart/real")
    assert (tmp_path / "left").read_text() == "0"


NOT_REDIRECTED = """
import asyncio, os, kvorum, pytest
from kvorum.testing import ClusterError

kv, async_kv = kvorum.Client(tls=False), kvorum.AsyncClient(tls=False)
explicit, counter = kvorum.Client(os.environ["REAL"], tls=False), kv.counter("visits")

def rejected():
    return pytest.raises(ClusterError, match=f"{os.environ['REAL']}.*kvorum_redirect = true")

@pytest.mark.kvorum_cluster(nodes=1)
def test_own_cluster(kvorum_cluster):
    with rejected():
        kv.delete("cart/real")

def test_earlier_clients(request):
    request.getfixturevalue("kvorum_client")
    calls = (counter.add, lambda: kv.delete("cart/real"), lambda: next(iter(kv.watch("cart/real"))))
    for call in (*calls, *calls, lambda: asyncio.run(async_kv.delete("cart/real"))):
        with rejected():
            call()

def test_explicit_endpoints(kvorum_node):
    assert explicit.get("cart/real")

@pytest.fixture(scope="module")
def cleanup():
    with kvorum.Client(tls=False) as new, rejected():
        new.delete("cart/real")

def test_fixture_with_a_wider_scope(cleanup, kvorum_client):
    pass

def test_new_client_with_only_the_session_node(kvorum_session_node):
    with kvorum.Client(tls=False) as new, rejected():
        new.delete("cart/real")

def test_new_client_in_the_namespace(kvorum_client, kvorum_namespace):
    with kvorum.Client(namespace=kvorum_namespace) as new:
        new.put("cart/test", "tea")
    assert kvorum_client.get("cart/test")

def test_without_fixtures():
    assert kv.get("cart/real")

def test_closing_a_used_client(kvorum_node):
    with rejected():
        kv.put("cart/test", "")
    kv.close()
"""

LATE_TEARDOWN = """
import kvorum, kvorum.testing, pytest

kv = kvorum.Client(tls=False)

@pytest.fixture(scope="module")
def cleanup(kvorum_session_node):
    yield
    with pytest.raises(kvorum.testing.ClusterError):
        kv.delete("cart/real")
    kv.close()

def test_with_the_fixture(cleanup):
    pass

def test_during_which_the_fixture_ends():
    assert kv.get("cart/real")
"""


def test_teardown_during_a_later_test_raises_before_its_request(tmp_path, real):
    check_all_pass(tmp_path, LATE_TEARDOWN)
    assert real.get("cart/real")


@pytest.mark.rotated
def test_earlier_client_without_redirect_raises_before_its_request(tmp_path, real):
    revision = real.current_revision()
    check_all_pass(tmp_path, NOT_REDIRECTED)
    assert real.current_revision() == revision
