"""The TLS port selects HTTP/2, and still serves proxies and ordinary HTTP clients."""

import asyncio
import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import grpc.aio
import pytest

from kvorum_proto import store_pb2 as api
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from tests.deploy.tools import need, run
from tests.integration.support.grpc_clients import Grpcurl
from tests.integration.support.http2_proxy import traefik
from tests.kit.cluster import eventually, loopback
from tests.kit.guarded import PASSWORD, GuardedCluster
from tests.kit.store_stub import final_status, read_changes, start_call


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


async def test_grpc_and_http_pass_through_traefik(guarded: GuardedCluster, tmp_path: Path) -> None:
    front = loopback(1)[0].address

    async def is_forwarding() -> bool:
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://{front}/livez") as response:
                return response.status == 200
        return False

    with traefik(front, guarded.endpoints, guarded.ca, tmp_path):
        await eventually(is_forwarding, "Traefik forwards requests")
        async with grpc.aio.insecure_channel(front) as channel:
            put = api.PutRequest(key=b"team/k", value=b"x" * 1_000_000)
            assert (await final_status(start_call(channel, put))) == ("UNAUTHENTICATED",) * 2
            login = LoginRequest(user="team", password=PASSWORD).SerializeToString()
            response = await channel.unary_unary("/kvorum.v1.Auth/Login")(login)
            metadata = [("authorization", f"Bearer {LoginResponse.FromString(response).token}")]
            watch = start_call(channel, api.WatchRequest(key=put.key), metadata=metadata)
            assert (await watch.read()).resume
            await start_call(channel, put, metadata=metadata)
            assert [change.item.value for change in await read_changes(watch, 1)] == [put.value]
            scan = start_call(channel, api.ScanRequest(prefix=b"team/"), metadata=metadata)
            assert await final_status(scan) == ("OK", None)
            denied = start_call(channel, api.GetRequest(key=b"other"), metadata=metadata)
            assert await final_status(denied) == ("PERMISSION_DENIED",) * 2


def test_grpcurl_is_identified_by_its_certificate(guarded: GuardedCluster) -> None:
    files = guarded.authority.user("team")
    client = Grpcurl("-cacert", files.ca, "-cert", files.certificate, "-key", files.key)
    assert client.call(guarded.endpoints, api.PutRequest(key=b"team/a")).status == "OK"
    assert client.call(guarded.endpoints, api.PutRequest(key=b"a")).status == "PERMISSION_DENIED"


@pytest.mark.parametrize("version", ["1.1", "2"])
def test_curl_is_served_in_each_http_version(
    guarded: GuardedCluster, version: str, tmp_path: Path
) -> None:
    need("curl")

    def fetch(path: str, *options: str) -> tuple[str, str]:
        command = ("curl", "-sS", "--noproxy", "*", f"--http{version}", "--cacert", guarded.ca)
        url = f"https://{guarded.endpoints}{path}"
        output = run(*command, "-w", r"\n%{http_version} %{http_code}", *options, url)
        body, _, summary = output.rpartition("\n")
        assert summary.split()[0] == version
        return summary.split()[1], body

    assert fetch("/livez")[0] == fetch("/livez", "--head")[0] == fetch("/")[0] == "200"
    assert fetch("/metrics")[0] == "401"
    files = guarded.authority.user("status")
    for options in (
        ("--user", f"status:{PASSWORD}"),
        ("--cert", files.certificate, "--key", files.key, "--compressed"),
    ):
        status, metrics = fetch("/metrics", *options)
        assert (status, "kvorum_watches" in metrics) == ("200", True)
    cookies = str(tmp_path / "cookies")
    login = json.dumps({"user": "root", "password": PASSWORD})
    as_json = ("-H", "Content-Type: application/json")
    assert fetch("/login", *as_json, "-d", login, "-c", cookies)[0] == "200"
    assert (fetch("/api/cluster")[0], fetch("/api/cluster", "-b", cookies)[0]) == ("401", "200")
    assert fetch("/missing", "-b", cookies)[0] == "404"
