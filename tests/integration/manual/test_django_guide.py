"""Follow the guide's page on Django in an empty folder."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum import Client
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster
from tests.kit.docs import ROOT
from tests.kit.programs import app_servers_environment

PAGE = (ROOT / "docs/guide/django.md").read_text(encoding="utf-8")

pytestmark = pytest.mark.slow


def test_guide_confirms_orders_and_its_tests_keep_the_real_queue(
    cluster: Cluster, tmp_path: Path
) -> None:
    environment = app_servers_environment() | {"KVORUM_ENDPOINTS": cluster.endpoints}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"

    def run(*commands: str) -> str:
        done = subprocess.run(
            ["sh", "-ec", "\n".join(commands)],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    blocks = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
    (_install, *create), (*migrate, order, work), (test,) = map(str.splitlines, blocks)
    run(*create)
    for name, code in re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL):
        path = tmp_path / name
        path.write_text((path.read_text() if path.name == "settings.py" else "") + code)
    run(*migrate, order)

    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        revision = kv.current_revision()
        assert "Ran 2 tests" in run(test)
        # Django runs the tests in parallel only if there are several classes.
        with (tmp_path / "shop/tests.py").open("a") as tests:
            tests.write("class Again(OrderTest): pass\n")
        assert "Ran 4 tests" in run(f"{test} --parallel 2")
        assert kv.current_revision() == revision

        with subprocess.Popen(
            work.split(),
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as worker:
            try:
                assert worker.stdout.readline() == "confirming order 1\n"
                while kv.queue("confirmations").size():
                    assert worker.poll() is None
                # Like a restart of a database server, a new file makes open connections useless.
                shutil.copy(tmp_path / "db.sqlite3", tmp_path / "copy")
                (tmp_path / "copy").replace(tmp_path / "db.sqlite3")
                run(order)
                assert worker.stdout.readline() == "confirming order 2\n"
            finally:
                worker.terminate()
        assert worker.returncode == 0
        assert kv.queue("confirmations").size() == 0
