"""Final backups of real clusters."""

import asyncio
import io
import itertools
import json
import urllib.error
import urllib.request

import pytest

from kvorum import Client, ClusterFrozen, PermissionDenied
from kvorum_proto.wire.backup_file import verify_backup
from tests.integration.support.cli import up
from tests.integration.support.released import PREVIOUS, installed
from tests.kit.cluster import Program, eventually, free_ports, run_program, running_cluster
from tests.kit.fork_server import KVORUM
from tests.kit.guarded import guarded_cluster

REMEDY = "kvorum cluster resume"

OLD_WRITER = """
try:
    kv.put("key", "old client")
except Exception as error:
    print(error, flush=True)
"""


def cli(*arguments, code=0):
    done = run_program(KVORUM, *map(str, arguments))
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def rejection(url, method, body):
    request = urllib.request.Request(url, body, method=method)
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(request, timeout=10)
    with raised.value as response:
        assert REMEDY in response.read().decode()
        return response.code


async def test_change_of_partitions_keeps_the_writes_of_a_running_client(tmp_path):
    file, data = tmp_path / "final.kvb", tmp_path / "new"
    acknowledged = []
    async with (
        running_cluster(tmp_path, options=["--partitions", "2"]) as cluster,
        cluster.client() as kv,
    ):

        async def write():
            for number in itertools.count():
                await kv.put(f"key/{number}", "")
                acknowledged.append(f"key/{number}".encode())

        async def has_written():
            return len(acknowledged) > 20

        def old(*arguments, code=0):
            return cli("--endpoints", cluster.endpoints, *arguments, code=code)

        writer = asyncio.create_task(write())
        await eventually(has_written, "the client writes")
        assert REMEDY in await asyncio.to_thread(old, "backup", "save", file, "--final")
        with pytest.raises(ClusterFrozen):
            await writer
        cluster.end()
        cluster.start()
        with pytest.raises(ClusterFrozen):
            await kv.put("key", "after a restart")
        assert await kv.count(prefix="key/") == len(acknowledged)
        assert REMEDY in old("put", "key", "value", code=4)
        for group in range(3):  # the catalog may elect its leader after the two partitions
            await cluster.caught_up(group)
        assert "frozen" in old("status")
        assert "frozen" in old("doctor", code=10)
        assert json.loads(cli("-o", "json", "backup", "inspect", file))["final"]

        ordinary = io.BytesIO()
        await kv.backup(ordinary)
        assert not verify_backup(io.BytesIO(ordinary.getvalue()), "test").header.freeze_epoch

        assert "delete its final backup" in old("cluster", "resume")
        await kv.put("key", "resumed")
        assert "not frozen" in old("cluster", "resume")

    port = free_ports(1)[0]
    cli(
        "backup",
        "restore",
        file,
        "--data",
        data,
        "--nodes=1",
        "--partitions=3",
        "--base-port",
        port,
    )
    try:
        assert up(data).returncode == 0
        with Client(f"127.0.0.1:{port}") as restored:
            assert len(restored.partitions()) == 3
            assert [item.key for item in restored.scan(prefix="key/")] == sorted(acknowledged)
            restored.put("key", "not frozen")
            restored.backup(io.BytesIO(), final=True)
        cli("down", "--data", data)
        started = up(data)
        assert started.returncode == 0, started.stderr
    finally:
        cli("down", "--data", data)


async def test_other_apis_and_old_clients_get_the_remedy(tmp_path):
    modules = await asyncio.to_thread(installed, PREVIOUS)
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        await kv.backup(io.BytesIO(), final=True)
        url = f"http://{cluster.endpoints}"
        assert rejection(f"{url}/v1/kv/key", "PUT", b"value") == 503
        assert rejection(f"{url}/v3/kv/put", "POST", b'{"key": "YQ=="}') == 412
        with Program(cluster, OLD_WRITER, modules=modules) as program:
            assert REMEDY in await program.line()


async def test_final_backup_needs_both_capabilities_and_freezes_the_users(tmp_path):
    async with guarded_cluster(tmp_path, 1) as cluster, cluster.client() as root:
        for user, missing in (("backup", "members"), ("members", "backup")):
            async with cluster.client_of(user) as kv:
                with pytest.raises(PermissionDenied, match=f"capability {missing}"):
                    await kv.backup(io.BytesIO(), final=True)
        await root.remove_user("nothing")
        file = io.BytesIO()
        await root.backup(file, final=True)
        with pytest.raises(ClusterFrozen):
            await root.remove_user("team")
        users = verify_backup(io.BytesIO(file.getvalue()), "test").header.users.users
        assert sorted(user.name for user in users) == [
            *("backup", "members", "root", "status", "team", "users")
        ]
        async with cluster.client_of("members") as kv:
            assert await kv.resume_writes()
