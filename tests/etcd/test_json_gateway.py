"""Compares the JSON gateway and the Lock and Election services with those of a real etcd."""

import asyncio
import base64
import json
import subprocess

import aiohttp

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd.wait_queues import candidates_of
from kvorum_server.api.http.requests import SESSION_COOKIE, TOKEN_COOKIE
from tests.kit.certificates import Authority
from tests.kit.cluster import eventually
from tests.kit.etcd_server import running_etcd
from tests.kit.guarded import PASSWORD, guarded_cluster
from tests.kit.local_etcd_api import serving
from tests.kit.local_node import local_node
from tests.kit.programs import require

LEADER = '"leader":{"name":"ZQ==","key":"ZS9mZg==","rev":%d,"lease":255}'
VALID_JSON = [
    ("kv/range", ""),
    ("kv/put", '{"key":"YQ==","value":"/+8=","unknown":[1]}'),
    ("kv/put", '{"key":"YQ==","value":null,"prevKv":true}'),
    ("watch", '{"create_request":{"key":"YQ==","start_revision":3,"prev_kv":true}}'),
    ("kv/put", '{"key":"Yg==","lease":5}'),
    ("lease/grant", '{"ID":"255","TTL":600}'),
    ("lease/grant", '{"ID":255,"TTL":600}'),
    ("election/leader", '{"name":"ZQ=="}'),
    ("election/campaign", '{"name":"ZQ==","lease":255,"value":"YQ=="}'),
    ("election/proclaim", "{%s}" % (LEADER % 3)),
    ("election/proclaim", '{%s,"value":"Yg=="}' % (LEADER % 4)),
    ("election/proclaim", "{}"),
    ("election/leader", '{"name":"ZQ=="}'),
    ("election/observe", '{"name":"ZQ=="}'),
    ("election/resign", "{%s}" % (LEADER % 4)),
    ("lock/lock", '{"name":"bA==","lease":255}'),
    ("kv/range", '{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":2}'),
    ("kv/range", '{"key":"AA==","range_end":"AA==","limit":"1","keys_only":true}'),
    ("kv/range", '{"key":"YQ==","revision":99}'),
    ("lock/unlock", '{"key":"bC9mZg=="}'),
    (
        "kv/txn",
        '{"compare":[{"key":"Yg==","target":"CREATE","create_revision":"0"}],"success":['
        '{"request_put":{"key":"Yg=="}},{"request_range":{"key":"YQ=="}}]}',
    ),
    ("kv/deleterange", '{"key":"YQ==","prev_kv":true}'),
    # Each watch has one event, because a busy node may split several between responses.
    ("watch", '{"create_request":{"key":"YQ==","start_revision":4,"prev_kv":true}}'),
    ("lease/keepalive", '{"ID":255}\n{"ID":7}'),
    ("lease/keepalive", ""),
    ("kv/lease/leases", "{}"),
    ("lease/timetolive", '{"ID":7}'),
    ("lease/revoke", '{"ID":255}'),
    ("kv/compaction", '{"revision":5}'),
    ("kv/range", '{"key":"YQ==","revision":2}'),
    ("kv/put", '{"key":"YQ==","value":"%s"}' % ("A" * 2_200_000)),
    ("auth/authenticate", '{"name":"ann"}'),
]
INVALID_JSON = ["{", "[]", '{"key":"YQ"}', '{"key":5}', '{"sort_order":"UP"}', '{"limit":"x"}']
STREAM_LINES = {"watch": 2, "election/observe": 1}
"""The number of lines to read from the responses that never end."""


def without_identity(document):
    return {name: value for name, value in document.items() if not name.endswith(("_id", "_term"))}


async def call(http, address, path, body):
    """Return the status, the media type and the JSON documents of the response."""

    async def content():
        yield body.encode()

    async with http.post(f"http://{address}/v3/{path}", data=content()) as response:
        if path in STREAM_LINES:
            lines = [await response.content.readline() for _ in range(STREAM_LINES[path])]
        else:
            lines = (await response.read()).splitlines()
        documents = [json.loads(line, object_hook=without_identity) for line in lines]
        return response.status, response.content_type, documents


async def test_responses_equal_those_of_etcd(tmp_path):
    require("etcd")
    with running_etcd(tmp_path / "etcd") as etcd:
        async with local_node(tmp_path / "node") as node, aiohttp.ClientSession() as http:
            for path, body in VALID_JSON:
                expected = await call(http, etcd, path, body)
                assert await call(http, node.config.listen, path, body) == expected, body[:200]
            for body in INVALID_JSON:
                for address in (etcd, node.config.listen):
                    status, _, (error,) = await call(http, address, "kv/range", body)
                    assert (status, error["code"], error["error"]) == (400, 3, error["message"])


async def test_curl_watches_over_tls_with_both_http_versions(tmp_path):
    curl, authority = require("curl"), Authority(tmp_path / "ca")
    files, user = authority.node("n1"), authority.user("ann")
    tls = {"tls_ca": authority.ca, "tls_certificate": files.certificate, "tls_key": files.key}
    async with local_node(tmp_path / "node", **tls) as node:

        async def start(version, url, body, user=user):
            options = ["--no-buffer", "--silent", "--noproxy", "*", "--cacert", authority.ca]
            options += ["--cert", user.certificate, "--key", user.key] if user else []
            return await asyncio.create_subprocess_exec(
                curl, f"--http{version}", *options, "--data", body, url, stdout=subprocess.PIPE
            )

        async def has_no_calls():
            return not node.backends.streams

        url = f"https://{node.config.listen}/v3"
        for version in ("1.1", "2"):
            watch = await start(version, f"{url}/watch", '{"create_request":{"key":"YQ=="}}')
            try:
                assert b'"created":true' in await watch.stdout.readline()
                put = await start(version, f"{url}/kv/put", '{"key":"YQ==","value":"Yg=="}')
                revision = json.loads((await put.communicate())[0])["header"]["revision"]
                (event,) = json.loads(await watch.stdout.readline())["result"]["events"]
                assert event["kv"]["mod_revision"] == revision
            finally:
                watch.kill()
                await watch.communicate()
            await eventually(has_no_calls, "the watch has ended")
            put = await start(version, f"{url}/kv/put", '{"key":"YQ=="}', user=None)
            assert "client certificate" in json.loads((await put.communicate())[0])["error"]


async def test_credentials_that_browsers_add_are_ignored(tmp_path):
    async with guarded_cluster(tmp_path, 1) as cluster:
        connector = aiohttp.TCPConnector(ssl=cluster.tls.client())
        url, put = f"https://{cluster.endpoints}", {"key": "YQ=="}
        async with aiohttp.ClientSession(url, connector=connector) as http:
            login = {"name": "root", "password": PASSWORD}
            token = (await (await http.post("/v3/auth/authenticate", json=login)).json())["token"]
            basic = base64.b64encode(f"root:{PASSWORD}".encode()).decode()
            for headers, status in (
                ({"Cookie": f"{TOKEN_COOKIE}={token[:-1]}; {SESSION_COOKIE}={token[-1]}"}, 400),
                ({"Authorization": f"Basic {basic}"}, 400),
                ({"Authorization": "é"}, 401),
                ({"Authorization": token}, 200),
            ):
                async with http.post("/v3/kv/put", json=put, headers=headers) as response:
                    assert response.status == status, await response.text()


async def test_lock_service_and_go_mutex_exclude_each_other(tmp_path):
    etcdctl = require("etcdctl")
    async with serving(tmp_path) as served:

        async def has_a_waiter():
            return (await served.etcd.Range(candidates_of(b"job"))).count == 2

        first = await served.etcd.Lock(pb.LockRequest(name=b"job"))
        mutex = await asyncio.create_subprocess_exec(
            etcdctl, "--endpoints", served.node.config.listen, "lock", "job", stdout=subprocess.PIPE
        )
        try:
            acquired = asyncio.create_task(mutex.stdout.readline())
            await eventually(has_a_waiter, "etcdctl waits")
            assert not acquired.done()
            await served.etcd.Unlock(pb.UnlockRequest(key=first.key))
            assert (await acquired).startswith(b"job/")
            second = served.etcd.Lock(pb.LockRequest(name=b"job"))
            await eventually(has_a_waiter, "the service waits")
            assert not second.done()
        finally:
            mutex.terminate()
            await mutex.communicate()
        assert (await second).key.startswith(b"job/")
