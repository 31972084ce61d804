"""The redirect and the rollback of `kvorum.testing`, with and without pytest."""

import asyncio
import os
import re
import subprocess
import sys

import pytest

from kvorum import AsyncClient, Client
from kvorum.testing import Cluster, ClusterError, rolled_back
from kvorum.testing._redirect import redirected_to
from kvorum.testing._rollback import DELETES_PER_TXN, Rollbacks
from tests.kit.cluster import UNREACHABLE
from tests.kit.docs import ROOT


@pytest.fixture(scope="module")
def node():
    with Cluster(nodes=1) as cluster:
        yield cluster


def test_redirect_ignores_security_settings_of_an_existing_client(node, monkeypatch):
    monkeypatch.setenv("KVORUM_ENDPOINTS", UNREACHABLE)
    monkeypatch.setenv("KVORUM_TOKEN", "of the real cluster")
    with Client(tls=True, cluster_id="ab", timeout=30) as kv:
        with redirected_to(node.endpoints):
            assert kv.get("absent") is None
        assert kv.endpoints() == (UNREACHABLE,)


def test_rollback_restores_keys_and_recipes(node):
    with node.client(timeout=30) as kv:
        jobs, lease = kv.queue("jobs"), kv.grant_lease(600)
        jobs.put("earlier")
        kv.put("leased", "1", lease=lease)
        kv.put("expiring", "1", ttl=600)
        with kv.lock("of a fixture") as lock:
            with Rollbacks(kv).restoring():
                jobs.put("later")
                kv.delete("leased")
                kv.increment("expiring")
                kv.put_many({f"new/{number}": "" for number in range(2 * DELETES_PER_TXN + 1)})
            assert lock.locked()
        assert {item.key: item.text for item in kv.scan()} == {b"expiring": "1", b"leased": "1"}
        assert (jobs.size(), kv.get("leased").lease) == (1, lease)


def test_rollback_restores_groups_and_forgets_job_keys(node):
    with node.client(timeout=30) as kv:
        files = kv.queue("files", deliveries_max=1)
        files.put_many(["a", "b"], group="g", keys=["a", "b"])
        before = list(files.jobs())
        for _ in range(2):
            with Rollbacks(kv).restoring():
                assert files.put("c", key="c", remember=600)
                files.work(lambda job: None, until_empty=True)
            assert list(files.jobs()) == before
        assert files.clear() == 2


def test_rollback_restores_groups_and_leaves_no_job_of_the_test(node):
    with node.client(timeout=30) as kv:
        queue = kv.queue("groups")
        for group in range(20):
            queue.put_many(["a", "b"], group=f"of a fixture {group}")
        before = [(job.id, job.state) for job in queue.jobs()]
        with Rollbacks(kv).restoring():
            queue.clear()
            for group in range(20):
                queue.put_many(["a", "b", "c", "d"], group=f"of the test {group}")
        assert [(job.id, job.state) for job in queue.jobs()] == before


def test_rollback_restores_keys_after_compactions_and_range_deletes():
    def stored():
        return {item.key: item.value for item in kv.scan()}

    with Cluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        rollbacks = Rollbacks(kv)
        kv.put_many({f"shared/{number}": "1" for number in range(1200)} | {"large": "v" * 100_000})
        for compacts in (False, True, False):
            kv.increment("between the blocks")
            before = stored()
            with rollbacks.restoring():
                kv.put("outer", "1")
                outer = stored()
                with rollbacks.restoring():
                    kv.delete_range(prefix="shared/1")
                    kv.put("large", "changed")
                    revision = kv.put("inner", "1").revision
                    if compacts:
                        kv.compact(revision)
                assert stored() == outer
            assert stored() == before


def test_leases_are_renewed_after_a_redirect_in_a_later_event_loop(node, monkeypatch):
    monkeypatch.setenv("KVORUM_ENDPOINTS", UNREACHABLE)
    kv = AsyncClient(timeout=30)

    async def hold(until_renewed):
        async with kv.lock("renewed", ttl=6) as lock:
            before = lock.remaining
            while until_renewed and 0 < (remaining := lock.remaining) <= before:
                before = remaining
                await asyncio.sleep(0.05)
            assert lock.held

    for until_renewed in (False, True):
        with redirected_to(node.endpoints):
            asyncio.run(hold(until_renewed))
    asyncio.run(kv.close())


def test_rollback_without_redirect_is_rejected():
    with pytest.raises(ClusterError, match="redirect_clients"), rolled_back():
        pass


APPLICATION = """
import atexit, kvorum

atexit.register(lambda: print("at exit:", *kv.endpoints()))
kv = kvorum.Client(timeout=30)
mail = kv.queue("mail")
view = kv.view(prefix="cart/").__enter__()
"""

UNITTESTS = """
import multiprocessing, os, sys, unittest
import kvorum.testing
from shop import kv, mail

def worker():
    try:
        with kvorum.testing.rolled_back():
            sys.exit("used the node of the parent")
    except kvorum.testing.ClusterError:
        assert kv.get("seed")
    kvorum.testing.redirect_clients()
    assert kv.get("seed") is None
    with kvorum.testing.rolled_back():
        mail.put("in a worker")

class Test(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(kvorum.testing.rolled_back())
        kv.put("seed", "")

    def test_failed_block_is_rolled_back(self):
        with self.assertRaises(KeyError), kvorum.testing.rolled_back():
            mail.put("job")
            kv.delete("seed")
            raise KeyError
        assert (mail.size(), kv.count()) == (0, 1)

    def test_environment_names_the_node(self):
        assert os.environ["KVORUM_ENDPOINTS"] == kvorum.testing.redirect_clients().endpoints
        assert "KVORUM_TRANSPORT" not in os.environ

    def test_forked_worker_gets_its_own_node(self):
        child = multiprocessing.get_context("fork").Process(target=worker)
        child.start()
        child.join()
        assert child.exitcode == 0
        assert kv.get("seed")
"""


def test_unittest_with_the_guides_setup_leaves_the_real_cluster_unchanged(node, tmp_path):
    guide = (ROOT / "docs/guide/testing.md").read_text(encoding="utf-8")
    (tmp_path / "tests").mkdir()
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "tests/test_more.py").write_text(UNITTESTS)
    for name, code in re.findall(r"```python\n# (tests/\S+)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(code)
    # The application connects to the real cluster before the redirect.
    program = "import shop, unittest; unittest.main(None, argv=['unittest', 'discover'])"
    variables = {"KVORUM_ENDPOINTS": node.endpoints, "KVORUM_TRANSPORT": "frames"}
    with node.client(timeout=30) as real:
        revision = real.current_revision()
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
        )
        assert re.search(r"\nRan 5 tests in .*\n\nOK\n\Z", done.stderr), done.stderr
        assert real.current_revision() == revision
    assert done.stdout.startswith("at exit:")
    assert node.endpoints not in done.stdout
