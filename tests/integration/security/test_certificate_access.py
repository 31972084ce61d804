"""Tests of certificate authentication on a real cluster.

They cover users identified by a certificate's subject alternative name, revoked certificates, the
certificates of removed nodes, and members that do not use TLS.
"""

import asyncio
import json
import re
import signal
import ssl
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import get_args

import grpc
import pytest

from kvorum import (
    TLS,
    AsyncClient,
    InvalidRequest,
    PermissionDenied,
    RevokedCertificate,
    Transport,
    Unauthenticated,
    problems_of,
)
from kvorum_cli.exits import Exit
from kvorum_proto import store_pb2 as api
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_server.discovery.search import belongs_to_cluster
from kvorum_server.transport.node_tls import NodeDialler
from tests.integration.support.certificates import client_with, expect_status_error, serial_of
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    NodeProcess,
    eventually,
    loopback,
    run_program,
)
from tests.kit.fork_server import KVORUM, SERVER
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster

each_transport = pytest.mark.parametrize("transport", get_args(Transport))


async def stop(node: NodeProcess) -> None:
    node.signal(signal.SIGTERM)
    assert await asyncio.to_thread(node.wait) == 0


@pytest.fixture
async def single(tmp_path: Path) -> AsyncIterator[GuardedCluster]:
    async with guarded_cluster(tmp_path, 1) as cluster:
        yield cluster


async def test_certificate_without_common_name_connects_and_maps_to_a_user(tmp_path: Path) -> None:
    cluster = GuardedCluster(tmp_path, 1)
    (node,) = cluster.nodes
    mapped = cluster.authority.workload("mapped", "spiffe://example.org/sa/team")
    other = cluster.authority.workload("other", "team.example.org")
    options = ["--tls-client-certificates", "required"]
    node.start(*cluster.flags("n1"), *options, "--tls-user-san", "URI:spiffe://example.org/sa/*")
    try:
        async with client_with(other, node.address) as client:
            await client.put("team/a", "auth is disabled")
        await cluster.ready()
        for transport in get_args(Transport):
            async with client_with(mapped, node.address, transport) as client:
                await client.put("team/a", "mapped")
                with pytest.raises(PermissionDenied):
                    await client.get("other")
        await expect_status_error(other, node, "a certificate that names a user")
        tls = TLS(other.ca, other.certificate, other.key)
        async with AsyncClient(node.address, tls=tls, user="team", password=PASSWORD) as client:
            await client.put("team/a", "by password")
    finally:
        cluster.end()


@each_transport
@pytest.mark.rotated(after=1)
async def test_revocation_ends_watches_on_every_node_and_outlives_the_user(
    transport: Transport, tmp_path: Path
) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client() as root:
        lost = cluster.authority.user("team")
        async with client_with(lost, cluster.endpoints, transport) as thief:
            await thief.put("team/a", "1")
            async with thief.watch(prefix="team/") as watch:
                await root.revoke_certificate(serial_of(lost.certificate))
                with pytest.raises(Unauthenticated, match="is revoked"):
                    await watch.next(timeout=WAIT_TIMEOUT_SECONDS)
            await root.remove_user("team")
            await root.add_user("team", roles=["team"], reuse_name=True)
            for node in cluster.nodes:
                await expect_status_error(lost, node, "is revoked")
            # Read first: a write in flight when a node closes the connection has no known outcome.
            with pytest.raises(Unauthenticated, match="is revoked"):
                await thief.get("team/a")
            with pytest.raises(Unauthenticated, match="is revoked"):
                await thief.put("team/a", "2")
        async with cluster.certified("team") as team:
            await team.put("team/a", "with a new certificate")


async def test_revocation_closes_http_and_store_connections(single: GuardedCluster) -> None:
    lost, address = single.authority.user("backup"), single.nodes[0].address
    host, _, port = address.rpartition(":")
    context = ssl.create_default_context(cafile=lost.ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(lost.certificate, lost.key)

    async def fetch() -> tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
        writer.write(f"GET /api/keys HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        return await reader.readline(), reader, writer

    pems = (Path(path).read_bytes() for path in (lost.ca, lost.key, lost.certificate))
    credentials = grpc.ssl_channel_credentials(*pems)
    async with single.client() as root, grpc.aio.secure_channel(address, credentials) as channel:
        request = api.WatchRequest(key=b"ready").SerializeToString()
        watch = channel.unary_stream("/kvorum.v1.Store/Watch", None, None)(request)
        await watch.read()
        status, reader, writer = await fetch()
        assert b" 200 " in status
        await root.revoke_certificate(serial_of(lost.certificate))
        async with asyncio.timeout(10):  # less than the idle timeout of HTTP connections
            await reader.read()
            with pytest.raises(grpc.aio.AioRpcError):
                await drain(watch)
        writer.close()
        status, _, writer = await fetch()
        writer.close()
        assert b" 401 " in status


async def drain(call: grpc.aio.UnaryStreamCall[bytes, bytes]) -> None:
    while isinstance(await call.read(), bytes):
        pass


async def test_revoke_command_guards_certificates_in_use_and_can_undo(
    single: GuardedCluster,
) -> None:
    own, lost = single.authority.user("users"), single.authority.user("status")

    async def kvorum(files: TlsFiles, *arguments: str) -> tuple[int, str]:
        options = ["--endpoints", single.endpoints, "--tls-ca", files.ca]
        options += ["--tls-certificate", files.certificate, "--tls-key", files.key]
        done = await asyncio.to_thread(run_program, KVORUM, *options, *arguments)
        return done.returncode, done.stdout + done.stderr

    code, output = await kvorum(own, "cert", "revoke", own.certificate)
    assert (code, "could lock you out" in output) == (Exit.REFUSED, True), output
    in_use = str(Path(own.ca).with_name("n1.pem"))
    code, output = await kvorum(single.authority.user("root"), "cert", "revoke", in_use)
    assert (code, "node n1 uses the certificate" in output) == (Exit.REFUSED, True), output

    assert (await kvorum(own, "cert", "revoke", lost.certificate))[0] == 0
    serial = serial_of(lost.certificate)
    listed = json.loads((await kvorum(own, "cert", "revoked", "-o", "json"))[1])
    assert listed == {"certificates": [{"serial": serial, "name": "status"}]}
    code, output = await kvorum(lost, "status")
    assert (code, f"{serial} is revoked" in output) == (Exit.REFUSED, True), output

    undo = ("cert", "revoke", "--serial", serial.lower(), "--undo")
    assert (await kvorum(own, *undo))[0] == 0
    assert (await kvorum(lost, "status"))[0] == 0
    assert "is not revoked" in (await kvorum(own, *undo))[1]


@pytest.mark.parametrize("options", [(), ("--without-users",)], ids=["users", "without-users"])
@pytest.mark.rotated(after=1)
async def test_revocation_survives_restart_verify_and_restore(
    options: tuple[str, ...], single: GuardedCluster, tmp_path: Path
) -> None:
    lost, file, (node,) = single.authority.user("team"), tmp_path / "saved.kvb", single.nodes
    async with single.client() as root:
        await root.revoke_certificate(serial_of(lost.certificate))
        with file.open("wb") as saved:
            await root.backup(saved)
    await stop(node)
    verified = await asyncio.to_thread(run_program, SERVER, "verify", "--data", str(node.data))
    assert verified.returncode == 0, verified.stdout + verified.stderr
    single.start()
    await expect_status_error(lost, node, "is revoked")
    await stop(node)
    node.data = tmp_path / "restored"
    arguments = ["--data", str(node.data), "--name", "n1", "--token", "once", *options]
    arguments += ["--revision-min", "1"]
    arguments += ["--initial-cluster", single.initial]
    restored = await asyncio.to_thread(
        run_program, KVORUM, "backup", "restore", str(file), *arguments
    )
    assert restored.returncode == 0, restored.stderr
    single.start()
    await expect_status_error(lost, node, "is revoked")
    async with single.certified("root") as root:
        assert (await root.membership()).level >= 5


@pytest.mark.rotated
async def test_revocation_survives_forced_recovery(single: GuardedCluster) -> None:
    lost, (node,) = single.authority.user("team"), single.nodes
    async with single.client() as root:
        await root.revoke_certificate(serial_of(lost.certificate))
        cluster_id = (await root.status(node.address)).cluster_id.hex()
    await stop(node)
    arguments = ["--data", str(node.data), "--force-new-cluster", "--yes", cluster_id]
    recovered = await asyncio.to_thread(run_program, SERVER, "recover", *arguments)
    assert recovered.returncode == 0, recovered.stderr
    single.start()
    await expect_status_error(lost, node, "is revoked")


async def test_revocation_reaches_a_new_member_by_snapshot(tmp_path: Path) -> None:
    options = ("--checkpoint-entries", "5", "--log-tail-entries", "2")
    async with guarded_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as root:
        lost = cluster.authority.user("team")
        serial = serial_of(lost.certificate)
        await root.revoke_certificate(serial, name="team")
        revoked_at = await cluster.applied(cluster.nodes[0], group=0)

        async def is_compacted() -> bool:
            await root.add_role("filler")
            return (await root.status(cluster.nodes[0].address)).groups[0].log_first > revoked_at

        await eventually(is_compacted, "the revocation is not in the log")
        (location,) = loopback(1)
        joining = NodeProcess("n2", location, tmp_path, ["--join", cluster.endpoints])
        cluster.nodes.append(joining)
        await root.add_member("n2", location.address)
        cluster.start()
        await expect_status_error(lost, joining, "is revoked")
        assert re.search(r"snapshot installed.*group=0", joining.log), joining.log
        assert (await root.accounts()).revoked_certificates == (RevokedCertificate(serial, "team"),)
        assert not any(group.differs for group in await root.compare_states())


@each_transport
@pytest.mark.rotated(after=1)
async def test_node_certificate_can_be_revoked_only_while_it_is_not_in_use(
    transport: Transport, tmp_path: Path
) -> None:
    options = ("--peer-transport", transport)
    async with guarded_cluster(tmp_path, options=options) as cluster, cluster.client() as root:
        nodes = (await root.cluster_status()).nodes

        async def has_peers(endpoint: str, count: int) -> bool:
            status = await root.status(endpoint)
            return sum(one.connected for one in status.members if one.name != status.name) == count

        for one in nodes:
            await eventually(partial(has_peers, one.endpoint, 2), "all nodes are connected")
        async with cluster.client_of("users") as kv:
            for one in nodes:
                with pytest.raises(InvalidRequest, match=f"node {one.name} uses the certificate"):
                    await kv.revoke_certificate(one.certificate_serial.lower())

        # The smaller identity dials, so the middle one has a stream in each direction.
        middle = sorted(nodes, key=lambda one: one.identity)[1]
        process = next(node for node in cluster.nodes if node.name == middle.name)
        flags = cluster.flags(middle.name)
        serial = serial_of(flags[1])
        await stop(process)
        await root.revoke_certificate(serial)
        process.start(*flags)

        async def is_rejected() -> bool:
            return "is revoked" in process.log

        await eventually(is_rejected, "the peers reject the revoked certificate")
        cluster.authority.node(middle.name)
        await eventually(lambda: has_peers(middle.endpoint, 2), "the new certificate is accepted")


@pytest.mark.rotated
async def test_certificate_of_a_killed_node_can_be_revoked(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client() as root:
        nodes = (await root.cluster_status()).nodes
        # The smaller identity dials, so both survivors have accepted the stream of this node.
        victim = min(nodes, key=lambda one: one.identity)

        async def is_connected() -> bool:
            return all(one.connected for one in (await root.status(victim.endpoint)).members)

        await eventually(is_connected, "the node is connected to both others")
        next(node for node in cluster.nodes if node.name == victim.name).kill()

        async def is_revoked() -> bool:
            try:
                await root.revoke_certificate(victim.certificate_serial)
            except InvalidRequest:
                return False
            return True

        await eventually(is_revoked, "the survivors no longer count the certificate as in use")


async def test_removed_node_certificate_cannot_read_status_until_added_again(
    tmp_path: Path,
) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client() as root:
        first, _, removed = cluster.nodes
        files = cluster.authority.node(removed.name, file="kept")
        await root.remove_member(removed.name)
        error = await expect_status_error(files, first, "n3, which was removed")
        assert isinstance(error, PermissionDenied)
        assert await belongs_to_cluster(first.address, NodeDialler(Tls(files)))
        removed.end()
        await root.add_member(removed.name, removed.address)

        async def is_accepted() -> bool:
            async with client_with(files, first.address) as client:
                try:
                    return bool(await client.status(first.address))
                except PermissionDenied:
                    return False

        await eventually(is_accepted, "an expected node may read the status")


async def test_plaintext_follower_blocks_enabling_auth_and_raises_an_alarm(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.certified("root") as root:
        leader = await cluster.leader(0)
        plaintext_node = next(node for node in cluster.nodes if node is not leader)
        await stop(plaintext_node)
        plaintext_node.start(*cluster.flags(plaintext_node.name), "--tls-plain", "accepted")

        async def is_reported() -> bool:
            found = [one.text for one in problems_of(await root.cluster_status())]
            alarm = f"{plaintext_node.name}: accepts plaintext although auth is enabled"
            return (
                any(alarm in text for text in found) and "plaintext accepted" in plaintext_node.log
            )

        await eventually(is_reported, "the status and the log report the member")
        await root.disable_auth()

        async def is_rejected_for_plaintext() -> bool:
            with pytest.raises(InvalidRequest) as rejected:
                await root.enable_auth()
            return f"{plaintext_node.name} still accepts connections without TLS" in str(
                rejected.value
            )

        await eventually(is_rejected_for_plaintext, "the error names the member")
