"""Clients that reach a cluster only through a forwarded port or a TCP load balancer."""

import asyncio
import contextlib
import json
import os
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvorum import TLS, AsyncClient, KvorumError, PermissionDenied, Queue, WrongCluster
from kvorum._cluster.status import endpoint_of, node_status
from kvorum._io.channel import open_relay, request
from kvorum._io.relays import FAILOVER_SECONDS, Relays
from kvorum_cli.main import run
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.net.tls import Tls
from kvorum_proto.peer_pb2 import RelayedCall
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.wire import grpc_stream
from kvorum_proto.wire.relay import PEER_RELAY
from kvorum_proto.wire.stream import TLS_SECONDS_MAX, StreamBroken, dial
from kvorum_server.api.native.relay_service import REQUEST_BYTES_MAX
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.guarded import PASSWORD, GuardedCluster
from tests.kit.tunnel import FAULTS, Balancer, hidden, named_locations

KEYS = [f"team/{number}" for number in range(24)]
connect = partial(AsyncClient, timeout=WAIT_TIMEOUT_SECONDS)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    """Run three nodes that each store only one of three partitions."""
    options = ["--partitions", "3", "--replicas", "1"]
    directory = tmp_path_factory.mktemp("relay")
    cluster = GuardedCluster(directory, options=options, locations=named_locations(3))
    try:
        for node in cluster.nodes:
            node.start(*cluster.flags(node.name), "--audit-log", f"{node.data}.audit")
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


@contextlib.asynccontextmanager
async def plain_cluster(directory: Path, count: int, *options: str) -> AsyncIterator[Cluster]:
    cluster = Cluster(directory, count, options=options, locations=named_locations(count))
    try:
        cluster.start()
        await cluster.ready()
        yield cluster
    finally:
        cluster.end()


def certificate(cluster: GuardedCluster, user: str) -> TLS:
    files = cluster.authority.user(user)
    return TLS(files.ca, files.certificate, files.key)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("login", ["password", "certificate"])
async def test_one_forwarded_port_serves_all_partitions_with_the_users_permissions(
    guarded: GuardedCluster, fault: str, login: str
) -> None:
    options: dict[str, Any] = {"tls": guarded.ca, "password": PASSWORD}
    if login == "certificate":
        options = {"tls": certificate(guarded, "team")}
    with Balancer(guarded.nodes[:1]) as tunnel, hidden(fault):
        async with connect(tunnel.address, user="team", **options) as kv:
            async with kv.watch(prefix="team/") as watch:
                async with kv.transaction() as transaction:
                    for key in KEYS:
                        transaction.put(key, fault)
                assert {(await anext(watch)).key.decode() for _ in KEYS} == set(KEYS)
            for key in KEYS:
                with pytest.raises(PermissionDenied):
                    await kv.put(f"other/{key}", "")
            # The certificate of the relaying node would allow this.
            with pytest.raises(PermissionDenied):
                await kv.status(guarded.nodes[1].address)


def test_administration_through_a_round_robin_balancer_reaches_each_node(
    guarded: GuardedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use_library() -> None:
        async with connect(balancer.address, tls=root) as kv:
            await kv.put_many({key: os.urandom(200_000) for key in KEYS})
            status = await kv.cluster_status()
            assert (len(status.nodes), status.unreachable) == (3, ())
            assert len(await kv.compare_states()) == 4
            for node in status.nodes[:1] * 3:
                again = await node_status(kv._caller.environment.dial, endpoint_of(node), 30)
                assert (node.endpoint, again.name) == (balancer.address, node.name)

    root = certificate(guarded, "root")
    with Balancer(guarded.nodes) as balancer, hidden():
        asyncio.run(use_library())
        monkeypatch.setenv("KVORUM_ENDPOINTS", balancer.address)
        for name in ("ca", "certificate", "key"):
            monkeypatch.setenv(f"KVORUM_TLS_{name.upper()}", getattr(root, name))
        for command in (["status"], ["backup", "save", str(tmp_path / "backup")]):
            assert run([*command, "--timeout", "30"]) == 0
    assert (tmp_path / "backup").stat().st_size > len(KEYS) * 200_000


async def test_leader_kill_behind_a_balancer_applies_each_write_once(tmp_path: Path) -> None:
    async with plain_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        with Balancer(cluster.nodes) as balancer, hidden("blackholed"):
            async with connect(balancer.address) as kv, kv.lock("job", ttl=120):

                async def count() -> None:
                    for _ in range(25):
                        await kv.increment("count")

                async with kv.watch("count") as watch:
                    writers = asyncio.gather(*(count() for _ in range(4)))
                    for number in range(1, 101):
                        assert int((await anext(watch)).value) == number
                        if number == 10:
                            leader.kill()
                    await writers
                item = await kv.get("count")
                assert item is not None
                assert int(item.value) == 100
                status = await kv.cluster_status()
                assert len(status.nodes) == 2
                assert leader.address in dict(status.unreachable)


async def test_client_that_reaches_the_members_does_not_relay_to_a_dead_one(tmp_path: Path) -> None:
    async with plain_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        other = next(node for node in cluster.nodes if node is not leader)
        with Balancer([other]) as balancer:
            async with connect(balancer.address) as kv:
                await kv.put("key", "before")
                await kv.cluster_status()
                before, deadline = balancer.accepted, time.monotonic() + FAILOVER_SECONDS
                leader.kill()
                await kv.put("key", "after")
                assert balancer.accepted == before or time.monotonic() > deadline
                with pytest.raises(KvorumError, match="connection refused"):
                    await kv.status(leader.address)


async def test_leader_that_alone_is_unreachable_is_reached_through_a_follower(
    tmp_path: Path,
) -> None:
    async with plain_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        for count, fault in enumerate(("refused", "blackholed"), 1):
            with hidden(fault, only=leader):
                async with cluster.client() as kv:
                    assert len((await kv.cluster_status()).nodes) == 3
                    assert await kv.increment("count") == count


async def test_watch_reaches_the_only_replica_through_another_member(
    guarded: GuardedCluster,
) -> None:
    with hidden(only=guarded.nodes[2]):
        async with guarded.certified("team") as kv, kv.watch(prefix="team/") as watch:
            await kv.put_many(dict.fromkeys(KEYS, ""))
            assert {(await anext(watch)).key.decode() for _ in KEYS} == set(KEYS)


@pytest.mark.parametrize("credentials", ["certificate", "certificate and user", "expired token"])
async def test_stalled_node_behind_a_balancer_does_not_block_a_relay(
    guarded: GuardedCluster, credentials: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"tls": certificate(guarded, "root")}
    if credentials != "certificate":
        options |= {
            "user": "root",
            "password": PASSWORD if credentials == "expired token" else None,
        }
    with Balancer(guarded.nodes[:1]) as balancer, hidden():
        async with connect(balancer.address, **options) as kv:
            for _ in range(2):  # the delay before hedging should not include the first login
                await kv.status(guarded.nodes[1].address)
            monkeypatch.setattr("kvorum._io.login.boot_time", lambda: boot_time() + 86_400)
            balancer.stalls = 1
            status = await kv.status(guarded.nodes[1].address, timeout=TLS_SECONDS_MAX - 1)
            assert (status.name, balancer.stalls) == ("n2", 0)


async def test_slow_relay_to_the_leader_adds_no_relay_to_a_follower(tmp_path: Path) -> None:
    async with plain_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        other = next(node for node in cluster.nodes if node is not leader)
        await cluster.caught_up()
        with Balancer([other]) as tunnel, hidden():
            async with connect(tunnel.address) as kv:
                await kv.partition_of("key")
                before, tunnel.stalls = tunnel.accepted, 3
                deadline = time.monotonic() + FAILOVER_SECONDS
                with pytest.raises(KvorumError):
                    await kv.put("key", "", timeout=1)
                assert tunnel.accepted <= before + 1 or time.monotonic() > deadline


async def test_client_returns_to_direct_connections(guarded: GuardedCluster) -> None:
    async def has_no_relay() -> bool:
        await kv.put_many(dict.fromkeys(KEYS, ""))
        return tunnel.open <= 1

    with Balancer(guarded.nodes[:1]) as tunnel:
        async with connect(tunnel.address, tls=certificate(guarded, "team")) as kv:
            with hidden():
                assert not await has_no_relay()
            await eventually(has_no_relay, "only the endpoint's own connection is left")


async def test_slow_handshake_starts_no_relay() -> None:
    dialled = []

    async def dial_busy_node(address: str, method: str) -> Any:
        dialled.append(address)
        relays.reached(address)
        await asyncio.sleep(0.5)
        raise StreamBroken("busy")

    async with connect("endpoint.invalid:1") as kv:
        relays = Relays()
        relays.dispatcher = kv._caller.dispatcher
        with pytest.raises(StreamBroken, match="busy"):
            await relays.open(dial_busy_node, UNREACHABLE, "KV/Session")
    assert dialled == [UNREACHABLE]


@pytest.mark.parametrize("transport", [dial, grpc_stream.dial], ids=["frames", "grpc"])
async def test_node_relays_only_client_methods_of_users_to_members(
    guarded: GuardedCluster, transport: Any
) -> None:
    first, second, _ = (node.address for node in guarded.nodes)
    root = Tls(guarded.authority.user("root"))
    for tls, address, method, status in [
        (guarded.tls, second, "KV/Session", "UNAUTHENTICATED"),
        (root, UNREACHABLE, "KV/Session", "NOT_FOUND"),
        (root, "x" * REQUEST_BYTES_MAX, "KV/Session", "INVALID_ARGUMENT"),
        (root, second, "Peer/Exchange", "INVALID_ARGUMENT"),
        (root, second, "Cluster/Relay", "INVALID_ARGUMENT"),
        (root, second, "Auth/Login", "INVALID_ARGUMENT"),
        (Tls(guarded.authority.user("team")), first, "Cluster/Backup", "PERMISSION_DENIED"),
    ]:
        with pytest.raises(StreamBroken) as caught:
            await open_relay(partial(transport, tls=tls), first, address, method)
        assert caught.value.status == status
    relay = partial(open_relay, partial(transport, tls=root), first)
    response = await request(relay, second, "Cluster/Status", b"", WAIT_TIMEOUT_SECONDS)
    assert StatusResponse.FromString(response).name == "n2"


async def test_only_a_member_can_vouch_for_a_user_and_the_audit_log_names_both(
    guarded: GuardedCluster,
) -> None:
    async def call_as(name: str) -> bytes:
        as_node = partial(dial, tls=Tls(guarded.authority.node(name, file="relay")))
        return await request(as_node, node.address, PEER_RELAY, call.SerializeToString(), 30)

    async def is_audited() -> bool:
        lines = (await asyncio.to_thread(Path(f"{node.data}.audit").read_text)).split("\n")[:-1]
        records = [one for one in map(json.loads, lines) if one.get("address") == call.origin]
        return [(one["user"], bool(one["via"])) for one in records] == [("root", True)]

    node = guarded.nodes[1]
    call = RelayedCall(method="Cluster/Backup", origin="client:1", encrypted=True, user="root")
    async with guarded.client() as kv:
        call.cluster_id = (await kv.status(node.address)).cluster_id
    with pytest.raises(StreamBroken, match="not a member"):
        await call_as("n9")
    await call_as("n1")
    await eventually(is_audited, "the backup is audited")


async def test_relays_count_against_the_users_connection_limit(guarded: GuardedCluster) -> None:
    first, second, _ = (node.address for node in guarded.nodes)
    as_user = partial(dial, tls=Tls(guarded.authority.user("nothing")))

    async def is_admitted() -> bool:
        with contextlib.suppress(StreamBroken):
            await (await open_relay(as_user, first, second, "KV/Watch")).close()
            return True
        return False

    async with contextlib.AsyncExitStack() as streams:
        for _ in range(16):
            streams.push_async_callback(
                (await open_relay(as_user, first, second, "KV/Watch")).close
            )
        with pytest.raises(StreamBroken, match="limit of 16 connections"):
            await open_relay(as_user, first, second, "KV/Watch")
    await eventually(is_admitted, "the closed relays no longer count")


async def test_released_node_as_endpoint_leaves_the_error_of_the_direct_connection(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].modules = installed(RELEASES[-1])
    try:
        cluster.start()
        await cluster.ready()
        async with cluster.client() as kv:
            with pytest.raises(KvorumError, match="connection refused"):
                await kv.status(UNREACHABLE)
    finally:
        cluster.end()


async def test_running_client_reports_a_recreated_cluster(tmp_path: Path) -> None:
    async with plain_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        advice = "restored or recreated after this client connected.*create a new client"
        async with kv.watch("key") as watch:
            cluster.end()
            shutil.rmtree(cluster.nodes[0].data)
            cluster.start()
            with pytest.raises(WrongCluster, match=advice):
                await kv.get("key")
            with pytest.raises(WrongCluster, match=advice):
                await anext(watch)


async def test_consumer_in_a_namespace_waits_through_a_relay(guarded: GuardedCluster) -> None:
    options: dict[str, Any] = {"tls": certificate(guarded, "team"), "namespace": "team"}
    with Balancer(guarded.nodes[:1]) as tunnel, hidden(next(iter(FAULTS))):
        async with connect(tunnel.address, **options) as kv:
            queues = [kv.queue(f"jobs {number}") for number in range(8)]

            async def consume(queue: Queue) -> bytes:
                async with queue.take() as job:
                    return job.value

            async def have_consumers(count: int) -> bool:
                return {(await queue.counts()).consumers for queue in queues} == {count}

            kept = asyncio.gather(*map(consume, queues))
            cancelled = [asyncio.create_task(consume(queue)) for queue in queues]
            await eventually(partial(have_consumers, 2), "all consumers wait")
            for task in cancelled:
                task.cancel()
            await eventually(partial(have_consumers, 1), "the cancelled waits have ended")
            for queue in queues:
                await queue.put("job")
            assert await kept == [b"job"] * len(queues)
            assert kv._caller.dispatcher.directory.is_relaying


async def test_relay_survives_the_removal_of_a_member_but_not_a_requested_rotation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = GuardedCluster(tmp_path, locations=named_locations(3))
    try:
        cluster.start()
        await cluster.ready()
        leader = await cluster.leader()
        relay, lost = (node for node in cluster.nodes if node is not leader)
        lost.kill()
        with Balancer([relay]) as tunnel, hidden(FAULTS[0]):
            async with connect(
                tunnel.address, tls=cluster.ca, user="root", password=PASSWORD
            ) as kv:
                await kv.put("key", "1")
                login = kv._caller.environment.login
                first = login._token

                async def has_new_token() -> bool:
                    await kv.put("key", "2")
                    return login._token != first

                async def was_disconnected() -> bool:
                    await kv.put("key", "3")
                    lost_link = f"lost the connection to {leader.address}"
                    return any(lost_link in one and "signing key" in one for one in caplog.messages)

                await kv.remove_member(lost.name)
                await eventually(has_new_token, "the signing key is replaced")
                assert not await was_disconnected()
                await kv.rotate_token_key()
                await eventually(was_disconnected, "the rotation has closed the relay")
    finally:
        cluster.end()
