"""Tests of which user a client is authenticated as.

They cover enabling auth on a running cluster, changing a password, and rotating the key that signs
tokens.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvorum import AsyncClient, PermissionDenied, Unauthenticated, Watch
from kvorum._cluster.identity import IdentityMethods
from kvorum_cli.main import run
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as api
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from tests.integration.support.certificates import with_certificate
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually
from tests.kit.etcd_stub import EtcdStub
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster
from tests.kit.store_stub import final_status, read_changes, start_call


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[GuardedCluster]:
    async with guarded_cluster(tmp_path, 1) as cluster:
        yield cluster


async def next_value(watch: Watch) -> bytes:
    return (await asyncio.wait_for(anext(aiter(watch)), WAIT_TIMEOUT_SECONDS)).value


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_user_without_password_needs_its_own_certificate(
    cluster: GuardedCluster, transport: str
) -> None:
    async with with_certificate(cluster, "root", user="team", transport=transport) as kv:
        for call in (kv.get("payroll"), kv.status(cluster.endpoints), kv.whoami()):
            with pytest.raises(Unauthenticated, match="names the user 'team'"):
                await call
    async with with_certificate(cluster, "team", user="team", transport=transport) as kv:
        await kv.put("team/a", "1")
        identity = await IdentityMethods.whoami(kv)
        assert (identity.user, identity.method) == ("team", "certificate")


async def test_enabling_auth_keeps_watches_and_applies_the_named_user(
    cluster: GuardedCluster,
) -> None:
    async with (
        cluster.certified("root") as root,
        cluster.certified("team") as certified,
        with_certificate(cluster, "root", user="team", password=PASSWORD) as named,
    ):
        await root.disable_auth()
        await named.put("payroll", "1")
        async with (
            certified.watch("team/a") as first,
            named.watch("team/a") as second,
            certified.watch("payroll") as forbidden,
        ):
            await root.put("team/a", "before")
            assert [await next_value(first), await next_value(second)] == [b"before"] * 2
            await root.enable_auth()
            with pytest.raises(PermissionDenied):
                await named.get("payroll")
            with pytest.raises(PermissionDenied):
                await next_value(forbidden)
            await root.put("team/a", "after")
            assert [await next_value(first), await next_value(second)] == [b"after"] * 2
        async with certified.watch("team/a") as later:
            await root.put("team/a", "later")
            assert await next_value(later) == b"later"


async def test_changed_password_is_taken_from_the_file_or_the_call(
    cluster: GuardedCluster, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    file.write_text(PASSWORD)
    team = with_certificate(cluster, "root", user="team", password_file=file)
    async with cluster.client() as root, team, team.watch("team/a") as watch:
        file.write_text("second\n")
        await root.set_password("team", "second")
        await team.put("team/a", "1")
        await team.set_password("team", "third")
        await team.put("team/a", "2")
        assert [await next_value(watch), await next_value(watch)] == [b"1", b"2"]


async def test_certificate_user_cannot_give_itself_a_password(cluster: GuardedCluster) -> None:
    async with cluster.client() as root, cluster.certified("team") as team:
        await root.set_password("team", None)
        with pytest.raises(PermissionDenied):
            await team.set_password("team", "mine")


def grpc_channel(cluster: GuardedCluster, user: str, node: int = 0) -> grpc.aio.Channel:
    files = cluster.authority.user(user)
    ca, key, chain = (Path(path).read_bytes() for path in (files.ca, files.key, files.certificate))
    return grpc.aio.secure_channel(
        cluster.nodes[node].address, grpc.ssl_channel_credentials(ca, key, chain)
    )


async def store_watch(channel: grpc.aio.Channel, token: str = "") -> Any:
    call = channel.unary_stream("/kvorum.v1.Store/Watch", None, api.Changes.FromString)
    metadata = (("authorization", f"Bearer {token}"),) if token else None
    watch = call(api.WatchRequest(key=b"team/a").SerializeToString(), metadata=metadata)
    await watch.read()
    return watch


async def test_rotating_the_key_ends_tokens_but_not_passwords_or_certificates(
    tmp_path: Path,
) -> None:
    async with (
        guarded_cluster(tmp_path) as cluster,
        cluster.client() as root,
        cluster.client_of("team") as team,
        team.watch("team/a") as watch,
        grpc_channel(cluster, "team") as channel,
    ):
        login = channel.unary_unary("/kvorum.v1.Auth/Login", None, LoginResponse.FromString)
        request = LoginRequest(user="team", password=PASSWORD)
        token = (await login(request.SerializeToString())).token
        by_token, by_certificate = await store_watch(channel, token), await store_watch(channel)
        async with AsyncClient(cluster.endpoints, tls=cluster.ca, token=token) as holder:
            await holder.get("team/a")
            await root.rotate_token_key()

            async def is_rejected() -> bool:
                try:
                    await holder.get("team/a")
                except Unauthenticated:
                    return True
                return False

            await eventually(is_rejected, "the open connection of the token has ended")
        assert await by_token.code() is grpc.StatusCode.UNAUTHENTICATED
        await team.put("team/a", "1")
        assert await next_value(watch) == b"1"
        while not (changes := (await by_certificate.read()).changes):
            continue
        assert changes[0].item.value == b"1"


@pytest.mark.rotated
async def test_follower_opens_one_session_for_each_of_many_users(tmp_path: Path) -> None:
    names = [f"user{number}" for number in range(70)]
    async with (
        guarded_cluster(tmp_path) as cluster,
        cluster.certified("root") as root,
        contextlib.AsyncExitStack() as stack,
    ):
        await asyncio.gather(*(root.add_user(name, roles=["team"]) for name in names))
        await cluster.caught_up(0)
        leader = await cluster.leader()
        follower = cluster.nodes.index(leader) - 1
        channels = [
            await stack.enter_async_context(grpc_channel(cluster, name, follower)) for name in names
        ]

        async def log_entries() -> int:
            return sum(group.commit for group in (await root.status(leader.address)).groups)

        for _ in range(2):  # the first round opens the sessions
            before = await log_entries()
            for channel in channels:
                await EtcdStub(channel).Put(etcd.PutRequest(key=b"team/a"))
        # Opening a session would add an entry to each put.
        assert await log_entries() - before < 1.5 * len(channels)


@pytest.mark.rotated
async def test_store_serves_more_concurrent_users_than_it_keeps_clients_for(tmp_path: Path) -> None:
    names = [f"user{number}" for number in range(128)]
    async with (
        guarded_cluster(tmp_path, 1, options=("--client-connections-max", "256")) as cluster,
        cluster.certified("root") as root,
        contextlib.AsyncExitStack() as stack,
    ):
        await asyncio.gather(*(root.add_user(name, roles=["team"]) for name in names))
        channels = [await stack.enter_async_context(grpc_channel(cluster, name)) for name in names]
        await asyncio.gather(*(channel.channel_ready() for channel in channels))
        for _ in range(3):
            calls = [start_call(channel, api.PutRequest(key=b"team/a")) for channel in channels]
            assert {await final_status(call) for call in calls} == {("OK", None)}


async def test_store_watch_from_before_auth_ends_with_a_retryable_status(
    cluster: GuardedCluster,
) -> None:
    async with cluster.certified("root") as root, grpc_channel(cluster, "team") as channel:
        await root.disable_auth()
        watch = await store_watch(channel)
        await root.enable_auth()
        assert await watch.code() is grpc.StatusCode.UNAVAILABLE


async def test_store_watch_from_before_auth_gets_no_later_changes(cluster: GuardedCluster) -> None:
    async with (
        cluster.certified("root") as root,
        cluster.certified("nothing") as unprivileged,
        grpc_channel(cluster, "nothing") as channel,
    ):
        await root.disable_auth()
        async with unprivileged.watch("team/a") as framed:
            # Only an established watch ends in the tick that checks the open watches again.
            await root.put("team/a", "public")
            await next_value(framed)
            watch = await store_watch(channel)
            await root.enable_auth()
            with pytest.raises(PermissionDenied):
                await next_value(framed)
        await root.put("team/a", "secret")
        with pytest.raises(grpc.aio.AioRpcError, match="auth was enabled"):
            await read_changes(watch, 1)


async def test_auth_enable_rejects_lockouts_and_changes_nothing(
    cluster: GuardedCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    right.write_text(PASSWORD)
    wrong.write_text("wrong")

    def certificate(files: Any) -> list[str]:
        return ["--tls-certificate", files.certificate, "--tls-key", files.key]

    def password(user: str, file: Path) -> list[str]:
        return ["--user", user, "--password-file", str(file)]

    async def enable(credentials: list[str], admin: str) -> tuple[int, str]:
        argv = ["--endpoints", cluster.endpoints, "--tls-ca", cluster.ca, *credentials]
        code = await asyncio.to_thread(run, [*argv, "auth", "enable", "--admin", admin])
        return code, capsys.readouterr().err

    async with cluster.certified("root") as root:
        await root.disable_auth()
        before = await root.accounts()
        for credentials, admin, reason in (
            ([], "boss", "do not identify a user"),
            (certificate(cluster.authority.node("n1")), "boss", "do not identify a user"),
            (certificate(cluster.authority.user("boss")), "bos", "which is not a user"),
            (certificate(cluster.authority.user("team")), "taem", "not an administrator"),
            (password("boss", right), "boss", "has this password"),
            (password("team", wrong), "team", "has this password"),
        ):
            code, printed = await enable(credentials, admin)
            assert (code, reason in printed) == (5, True), printed
        assert await root.accounts() == before

        await root.add_role("admin")
        await root.grant("admin", prefix="app/", read=True, users=["nothing"])
        code, printed = await enable(password("team", right), "team")
        assert (code, "would get them too: nothing;" in printed) == (5, True), printed
        await root.revoke("admin", users=["nothing"])
        assert (await enable(password("team", right), "team"))[0] == 0
    async with cluster.client_of("team") as team:
        assert (await team.accounts()).enabled


async def test_auth_enable_with_a_stopped_member_creates_no_administrator(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded_cluster(tmp_path, 3) as cluster, cluster.certified("root") as root:
        await root.disable_auth()
        before = await root.accounts()
        cluster.nodes[2].end()

        async def is_disconnected() -> bool:
            nodes = (await root.cluster_status()).nodes
            return not any(m.connected for one in nodes for m in one.members if m.name == "n3")

        await eventually(is_disconnected, "n3 is disconnected")
        files = cluster.authority.user("boss")
        argv = ["--endpoints", cluster.endpoints, "--tls-ca", cluster.ca, "--timeout", "20"]
        argv += ["--tls-certificate", files.certificate, "--tls-key", files.key]
        assert await asyncio.to_thread(run, [*argv, "auth", "enable", "--admin", "boss"]) == 5
        assert "n3 cannot be reached" in capsys.readouterr().err
        assert await root.accounts() == before
