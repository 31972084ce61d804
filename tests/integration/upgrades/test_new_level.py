"""The order of an upgrade: nodes, feature level, applications."""

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvorum import Client
from kvorum_proto.levels import FEATURE_LEVEL
from tests.integration.support.released import PREVIOUS, installed, raise_level
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Program,
    eventually,
    free_ports,
    python_path,
    running_cluster,
)
from tests.kit.shell import KVORUM

REMEDY = f"'kvorum cluster level {FEATURE_LEVEL}'"
HELD = {"KVORUM_INITIAL_LEVEL": str(PREVIOUS.level)}

OLD_HOLDER = """
import kvorum
from kvorum import Put
kv = Client(sys.argv[1], timeout=30)
keys = list({kv.partition_of(f"key/{n}").group: f"key/{n}" for n in range(99)}.values())
assert len(keys) == 4

def transact(key, lock):
    with kv.transaction(holding=lock) as transaction:
        for other in keys:
            transaction.put(other, "1")

writes = (
    lambda key, lock: kv.put(key, "1", holding=lock),
    lambda key, lock: kv.compare_and_set(key, "2", expected="1", holding=lock),
    lambda key, lock: kv.increment(key, holding=lock),
    lambda key, lock: kv.txn(then=[Put(key, "1")], holding=lock),
    lambda key, lock: kv.delete(key, holding=lock),
    transact,
)
lock = kv.lock("lock", ttl=600)
lock.acquire()
for key in keys:
    for write in writes:
        write(key, lock)
fence = kvorum.Fence.parse(str(lock.fence))
kv.break_lock("lock", lock.token)
before = list(kv.scan(prefix="key/"))
rejected = 0
for key in keys:
    for write in writes:
        try:
            write(key, fence)
        except kvorum.LockLost:
            rejected += 1
assert list(kv.scan(prefix="key/")) == before
print(kvorum.__version__, len(before), rejected, flush=True)
"""


def cli(*arguments: object, modules: Path | None = None, **variables: str) -> str:
    """Run the CLI of the release in `modules`, and return its output."""
    environment = os.environ | {"PYTHONPATH": python_path(modules)} | variables
    command = [*KVORUM, *map(str, arguments)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 10), done.stderr  # `doctor` may find problems of this machine
    assert "cannot raise" not in done.stderr
    return done.stdout


@contextmanager
def local(
    data: Path, *options: object, modules: Path | None = None, **env: str
) -> Iterator[Client]:
    """Run ``kvorum up`` during the block."""
    try:
        up = cli("-o", "json", "up", "--detach", "--data", data, *options, modules=modules, **env)
        with Client(json.loads(up)["endpoints"], timeout=WAIT_TIMEOUT_SECONDS) as kv:
            yield kv
    finally:
        cli("down", "--data", data)


def levels_of(kv: Client) -> set[int]:
    return {node.level for node in kv.cluster_status().nodes}


async def test_old_client_at_the_new_level_fences_writes_in_every_partition(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with running_cluster(tmp_path, 1, options=["--partitions", "4"]) as cluster:
        with Program(cluster, OLD_HOLDER, modules=old) as program:
            assert await program.line() == f"{PREVIOUS.version} 4 24"


async def test_doctor_names_the_level_until_it_is_raised(tmp_path):
    options = ["--initial-level", str(PREVIOUS.level)]
    async with running_cluster(tmp_path, 1, options=options) as cluster:
        async with cluster.client() as kv:

            async def is_supported() -> bool:
                return (await kv.membership()).supported_level == FEATURE_LEVEL

            await eventually(is_supported, "the node has reported its level")
        doctor = ("--endpoints", cluster.endpoints, "doctor")
        assert REMEDY in await asyncio.to_thread(cli, *doctor)
        await raise_level(cluster, FEATURE_LEVEL)
        assert "feature level" not in await asyncio.to_thread(cli, *doctor)


def test_up_raises_the_level_of_old_data_unless_initial_level_holds_it(tmp_path):
    data, old = tmp_path / "data", installed(PREVIOUS)
    config = tmp_path / "kvorum.toml"
    config.write_text(f"initial_level = {PREVIOUS.level}")
    with local(data, "--base-port", free_ports(3)[0], modules=old) as kv:
        kv.put("key", "value")
    with local(data, **HELD) as kv:
        assert levels_of(kv) == {PREVIOUS.level}
    with local(data, KVORUM_CONFIG=str(config)) as kv:
        assert levels_of(kv) == {PREVIOUS.level}
    with local(data) as kv:
        assert levels_of(kv) == {FEATURE_LEVEL}
        with kv.lock("lock") as lock:
            kv.compare_and_set("key", "new", expected="value", holding=lock)


@pytest.fixture(scope="module")
def old_backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory, old = tmp_path_factory.mktemp("old"), installed(PREVIOUS)
    (port,) = free_ports(1)
    with local(directory / "data", "--nodes", 1, "--base-port", port, modules=old) as kv:
        kv.put("key", "value")
        kv.backup(directory / "old.kvb")
    return directory / "old.kvb"


@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.rotated(after=1)
def test_restore_of_an_old_backup_has_the_highest_level(partitions, old_backup, tmp_path):
    data, (port,) = tmp_path / "data", free_ports(1)
    options = ("--data", data, "--base-port", port, "--partitions", partitions, "--accept-loss")
    cli("backup", "restore", old_backup, *options)
    # The variable prevents `up` from raising the level.
    with local(data, **HELD) as kv:
        assert levels_of(kv) == {FEATURE_LEVEL}
        with kv.lock("lock") as lock:
            kv.compare_and_set("key", "new", expected="value", holding=lock)


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        (["--initial-level", PREVIOUS.level], {}),
        ([], HELD),
    ],
    ids=["flag", "variable"],
)
def test_restore_with_initial_level_runs_on_the_previous_release(
    options, variables, old_backup, tmp_path
):
    data, (port,) = tmp_path / "data", free_ports(1)
    cli("backup", "restore", old_backup, "--data", data, "--base-port", port, *options, **variables)
    with local(data, modules=installed(PREVIOUS)) as kv:
        assert kv.get("key").value == b"value"
        assert {node.version for node in kv.cluster_status().nodes} == {PREVIOUS.version}
