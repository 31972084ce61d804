"""A limit is announced, raised, and kept by a restore."""

import asyncio
import contextlib
import io
import json
import shlex
import urllib.request
from pathlib import Path

import pytest

from kvorum import LimitExceeded, problems_of
from kvorum._cluster.limit_usage import limit_problems
from kvorum_cli.main import run
from kvorum_proto.text.amounts import parse_limits
from kvorum_proto.wire.backup_file import BackupReader
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.transport.open_files import FileBudget
from tests.kit.cluster import running_cluster
from tests.unit.server.offline.restore_setup import restore_options


async def test_limit_is_announced_and_raised(tmp_path, capfd):
    options = ["--leases-max", "5", "--partitions", "2"]
    async with (
        running_cluster(tmp_path, options=options) as cluster,
        cluster.client() as kv,
        contextlib.AsyncExitStack() as leases,
    ):

        async def cli(line):
            words = ["--endpoints", cluster.nodes[0].address, "--timeout", "30", *shlex.split(line)]
            return await asyncio.to_thread(run, words), "".join(capfd.readouterr())

        async def add_leases(count):
            for _ in range(count):
                await kv.put("a", "", lease=await leases.enter_async_context(kv.lease(600)))
            found = problems_of(await kv.cluster_status())
            return [one.severity for one in found if "cluster limits leases_max=10" in one.remedy]

        await kv.put("{a}/expiring", "", ttl=600)
        assert [await add_leases(n) for n in (3, 1, 1)] == [[], ["warning"], ["critical"]]
        with pytest.raises(LimitExceeded, match="kvorum cluster limits"):
            await add_leases(1)
        assert (await cli("cluster limits leases_max=4"))[0] == 5
        assert (await cli("cluster limits leases_max"))[0] == 2
        code, text = await cli("cluster limits leases_max=10 session_idle_ms=20min")
        assert (code, text.split()[6:11]) == (0, ["leases_max", "cluster", "10", "5", "50%"])
        assert await add_leases(1) == []
        listed = json.loads((await cli("-o json cluster limits"))[1])["limits"]
        values = {one["name"]: one["limit"] for one in listed}
        assert (len(values), values["session_idle_ms"]) == (17, 1_200_000)
        files = FileBudget.of(Config(), (await kv.cluster_status()).nodes[0].open_files_max)
        assert values["client_connections_max"] == files.client_streams(Config())
        await kv.backup(backup := io.BytesIO())
    header = BackupReader(io.BytesIO(backup.getvalue()), "backup").header
    same, raised = restored(header), restored(header, sessions_max=200_000)
    assert (raised.settings["leases_max"], raised.settings["sessions_max"]) == (10, 200_000)
    assert same.cluster_id != raised.cluster_id, "nodes with different limits reject each other"
    with pytest.raises(ConfigError, match="cannot lower leases_max from 10 to 5"):
        restored(header, leases_max=5)


def restored(header, **limits):
    return restore_options(Path(), limits=limits).bootstrap(header, b"")


def metrics_of(address):
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as response:
        return response.read().decode()


async def test_limits_of_a_node_are_announced(tmp_path):
    options = ["--watches-max", "1", "--client-connections-max", "2"]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        async with kv.watch("a") as watch:
            await kv.put("a", "")
            await anext(aiter(watch))
            problems = limit_problems(await kv.cluster_status())
            page = await asyncio.to_thread(metrics_of, cluster.nodes[0].address)
        assert [one.text.partition(";")[0] for one in problems] == [
            "n1 uses 100% of its client_connections_max (2 of 2)",
            "n1 uses 100% of its watches_max (1 of 1)",
        ]
        assert 'kvorum_limit_used{limit="watches_max"} 1.0' in page
        assert 'kvorum_limit_capacity{limit="leases_max"} 100000.0' in page


@pytest.mark.parametrize("words", ["=1", "a=", "a=0", "a=1h", "a_ms=0.5ms", "a=1 a=2"])
def test_malformed_argument_is_rejected(words):
    with pytest.raises(ValueError, match=r"NAME=VALUE|must be an integer|twice"):
        parse_limits(words.split())
