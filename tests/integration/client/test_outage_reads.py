"""New clients read from the last node of a cluster that has auth and several partitions."""

import asyncio
import base64
import json
import ssl
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from kvorum import JSON, KvorumError, PermissionDenied, TooStale
from tests.kit.cluster import eventually
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster
from tests.kit.shell import Shell, started

KEYS = [f"team/{number}" for number in range(10)]


@pytest.mark.slow
async def test_new_clients_without_quorum_read_stale_data(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with guarded_cluster(tmp_path, options=["--partitions", "3"]) as cluster:
        async with cluster.client() as root:
            await root.put_many(dict.fromkeys(KEYS, "1"))
            await root.put(KEYS[0], "1", ttl=600)
            for group in (1, 2, 3):
                await cluster.caught_up(group)
            for node in cluster.nodes[:2]:
                node.kill()

            async def has_stale_permissions() -> bool:
                try:
                    await root.get(KEYS[0], timeout=1)
                except KvorumError as error:
                    return "permission data may be stale" in str(error)
                return False

            await eventually(has_stale_permissions, "the survivor's permissions are stale")

        await check_rest(cluster)
        monkeypatch.setenv("KVORUM_TLS_CA", cluster.ca)
        monkeypatch.setenv("KVORUM_USER", "team")
        monkeypatch.setenv("KVORUM_PASSWORD", PASSWORD)
        await asyncio.to_thread(check_cli, Shell(cluster.endpoints, capsysbinary))

        async with (
            cluster.client_of("team") as kv,
            kv.view(prefix="team/", max_staleness=600) as view,
            kv.typed(JSON).view(KEYS[1], max_staleness=0) as typed,
        ):
            assert [key.decode() for key in view] == KEYS
            assert typed[KEYS[1]].value == 1
            with pytest.raises(TooStale):
                await kv.view(prefix="team/", max_staleness=5, timeout=1).__aenter__()
            with pytest.raises(PermissionDenied):
                await kv.view(key="ready", max_staleness=0).__aenter__()
            cluster.start()
            await kv.put_many(dict.fromkeys(KEYS, "2"))
            await view.wait_for()
            assert {item.text for item in view.values()} == {"2"}


async def check_rest(cluster: GuardedCluster) -> None:
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=cluster.ca))
    headers = {"Authorization": "Basic " + base64.b64encode(f"team:{PASSWORD}".encode()).decode()}
    base = f"https://{cluster.nodes[2].address}/v1/kv"
    async with aiohttp.ClientSession(connector=connector, headers=headers) as session:
        async with session.get(f"{base}/team/1?max_staleness=600") as response:
            assert await response.text() == "1"
        for invalid in ("", "-1", "soon", "1000001"):
            async with session.get(f"{base}/team/1?max_staleness={invalid}") as response:
                assert response.status == 400
        async with session.get(f"{base}?prefix=team/&limit=6&max_staleness=1000000") as response:
            first = await response.json()
        async with session.get(response.url.join(URL(first["next"]))) as response:
            second = await response.json()
    assert [item["key"] for item in first["items"] + second["items"]] == KEYS


def check_cli(kvorum: Shell) -> None:
    stale = ("team/", "--stale", "600", "--timeout", "30")
    assert kvorum("scan", "--keys-only", "--prefix", *stale).split() == KEYS
    assert kvorum("scan", "--count", "--prefix", *stale) == "10\n"
    assert kvorum("ls", *stale).split() == KEYS
    assert kvorum("du", *stale) == "10\t70\ttotal\n"
    with started(kvorum.endpoints, "export", "--prefix", *stale) as export:  # needs a main thread
        output, errors = export.communicate()
    assert export.returncode == 0, errors
    lines = map(json.loads, output.splitlines())
    entries = [line for line in lines if "key" in line]
    assert [entry["key"] for entry in entries] == KEYS
    assert 1 < entries[0]["ttl"] <= 600
