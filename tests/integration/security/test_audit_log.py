"""The audit log of real nodes: the caller's address, and one line for each rejection."""

import asyncio
import socket
from base64 import b64encode
from pathlib import Path

import grpc
import grpc.aio
import pytest

from kvorum import AsyncClient, Unauthenticated
from kvorum._core.results import PUT
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.integration.support.audit_log import Audit
from tests.kit.cluster import LONG_TTL, run_program, running_cluster
from tests.kit.fork_server import KVORUM
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster


def get_page(
    cluster: GuardedCluster, path: str, user: str, method: str = "GET", *more_headers: str
) -> tuple[int, str]:
    """Request a page as `user`; return the status and the address that the request came from."""
    address = cluster.nodes[0].address
    host, port = address.rsplit(":", 1)
    credentials = b64encode(f"{user}:{PASSWORD}".encode()).decode()
    headers = f"Host: {address}\r\nAuthorization: Basic {credentials}\r\nConnection: close"
    headers = "\r\n".join((headers, *more_headers))
    with (
        socket.create_connection((host, int(port))) as plain,
        cluster.tls.client().wrap_socket(plain, server_hostname=host) as secure,
        secure.makefile("rb") as response,
    ):
        own = "{}:{}".format(*secure.getsockname())
        secure.sendall(f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        return int(response.read().split()[1]), own


async def test_store_calls_have_the_address_of_each_caller(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 3, options=audit.options) as cluster:
        files = cluster.authority.user("team")
        credentials = grpc.ssl_channel_credentials(
            *(Path(name).read_bytes() for name in (files.ca, files.key, files.certificate))
        )
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        own_connection = [("grpc.use_local_subchannel_pool", 1)]
        addresses = set()
        for key in ("team/1", "team/2"):
            async with grpc.aio.secure_channel(
                follower.address, credentials, own_connection
            ) as channel:
                put = channel.unary_unary("/kvorum.v1.Store/Put")
                await put(api.PutRequest(key=key.encode()).SerializeToString())
                request = api.WatchRequest(key=f"other/{key}".encode(), from_revision=1)
                with pytest.raises(grpc.aio.AioRpcError, match="may read"):
                    async for _ in channel.unary_stream("/kvorum.v1.Store/Watch")(
                        request.SerializeToString()
                    ):
                        pass
                # The node that accepted the connection writes this line itself.
                with pytest.raises(grpc.aio.AioRpcError, match="capability status"):
                    await channel.unary_unary("/kvorum.v1.Cluster/Status")(b"")
            written = await audit.line(act="put", about=str({"key": key}))
            await audit.line(act="watch", address=written["address"])
            await audit.line(act="Cluster/Status", address=written["address"])
            assert written["via"] != written["address"]
            addresses.add(written["address"])
        assert len(addresses) == 2


async def test_origin_from_a_client_is_ignored(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with (
        guarded_cluster(tmp_path, 1, options=audit.options) as cluster,
        cluster.client_of("team") as kv,
    ):
        await kv.get("team/a")
        command = wire.Submission(put=wire.Put(key=b"team/a"), origin="somewhere:1")
        route, batch = kv._caller.dispatcher.route(1), wire.CommandBatch(submissions=[command])
        await kv._caller.finish(kv._caller.start_command(route, batch, PUT, None))
        line = await audit.line(act="put", user="team")
        assert line["address"].startswith("127.0.0.1:")
        assert "via" not in line


async def test_dashboard_rejections_have_the_address_of_the_browser(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    options = (*audit.options, "--partitions", "8")
    async with guarded_cluster(tmp_path, 1, options=options) as cluster:
        status, _ = await asyncio.to_thread(get_page, cluster, "/api/cluster", "status")
        assert status == 200
        status, own = await asyncio.to_thread(get_page, cluster, "/api/keys?prefix=a", "team")
        assert status == 403
        assert (await audit.line(user="team", outcome="refused"))["address"] == own
        assert not audit.lines(user="status", outcome="refused"), "a refresh is not rejected"


async def test_rest_writes_and_rejections_have_the_user_and_address(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 1, options=audit.options) as cluster:
        for method, path, headers, expected, act, details in (
            ("PUT", "/v1/kv/team/a", (), 204, "put", {"key": "team/a"}),
            ("PUT", "/v1/kv/team/a", ("If-Match: *",), 204, "txn", {"keys": ["team/a"]}),
            ("DELETE", "/v1/kv/team/a", (), 204, "delete", {"key": "team/a"}),
            ("PUT", "/v1/kv/ready", (), 403, "put", {"key": "ready"}),
            ("GET", "/v1/kv/ready", (), 403, "get", {"key": "ready"}),
            ("GET", "/v1/kv?prefix=ready", (), 403, "range", {"key": "ready"}),
            ("GET", "/v1/watch?key=ready", (), 403, "range", {"key": "ready"}),
        ):
            status, own = await asyncio.to_thread(get_page, cluster, path, "team", method, *headers)
            assert status == expected
            await audit.line(act="login", user="team", address=own)
            line = await audit.line(act=act, user="team", address=own)
            assert line["outcome"] == ("done" if status == 204 else "refused")
            assert details.items() <= line["about"].items()


async def test_connection_without_a_certificate_or_tls_leaves_a_line(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 1, options=audit.options) as cluster:
        (node,) = cluster.nodes
        node.kill()
        node.start(*cluster.flags(node.name), "--tls-client-certificates", "required")
        async with cluster.certified("root") as kv:
            await kv.get("ready")
        for tls, reason in (
            (cluster.ca, "requires a client certificate"),
            (None, "accepts only TLS"),
        ):
            async with AsyncClient(cluster.endpoints, tls=tls) as kv:
                with pytest.raises(Unauthenticated, match=reason):
                    await kv.get("a")
        assert (await asyncio.to_thread(get_page, cluster, "/metrics", "status"))[0] == 401
        assert "requires a client certificate" in (await audit.line(act="/metrics"))["reason"]
        reasons = " ".join(line["reason"] for line in audit.lines(act="KV/Session"))
        assert "requires a client certificate" in reasons
        assert "accepts only TLS" in reasons


async def test_store_call_with_auth_disabled_has_the_certificate_user(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 1, options=audit.options) as cluster:
        async with cluster.client() as root:
            await root.disable_auth()
        files = cluster.authority.user("dan")
        credentials = grpc.ssl_channel_credentials(
            *(Path(name).read_bytes() for name in (files.ca, files.key, files.certificate))
        )
        async with grpc.aio.secure_channel(cluster.endpoints, credentials) as channel:
            put = channel.unary_unary("/kvorum.v1.Store/Put")
            await put(api.PutRequest(key=b"team/1").SerializeToString())
        line = await audit.line(act="put")
        assert (line.get("user"), line["address"].split(":")[0]) == ("dan", "127.0.0.1")


async def test_doctor_with_only_the_status_capability_leaves_no_rejection(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 1, options=audit.options) as cluster:
        files = cluster.authority.user("status")
        options = ["--endpoints", cluster.endpoints, "--tls-ca", files.ca]
        options += ["--tls-certificate", files.certificate, "--tls-key", files.key]
        done = await asyncio.to_thread(run_program, KVORUM, *options, "doctor")
        assert "complete backup" in done.stdout, done
        async with cluster.client() as root:
            await root.put("team/last", "")
        await audit.line(act="put")
        assert not audit.lines(outcome="refused")


async def test_fenced_writes_are_not_logged_as_aborts(tmp_path: Path) -> None:
    audit, keys = Audit(tmp_path), [f"team/{number}" for number in range(8)]
    options = (*audit.options, "--partitions", "4")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        async with kv.lock("l", ttl=LONG_TTL) as lock:
            for key in keys:
                await kv.put(key, "", holding=lock)
        await kv.put("team/last", "")
        await audit.line(about=str({"key": "team/last"}))
        assert [line["about"]["key"] for line in audit.lines(act="put")][-9:-1] == keys
        assert audit.lines(act="decide") == []
