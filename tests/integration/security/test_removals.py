"""The access and the keys that remain after a user or a member is removed."""

import asyncio
import contextlib
import json
from pathlib import Path

import pytest

from kvorum import AsyncClient, InvalidRequest, Unauthenticated
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.offline import ToolError
from kvorum_server.offline import token as token_tool
from tests.integration.support.secure_node import secure_channel
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, eventually, loopback
from tests.kit.etcd_stub import EtcdStub
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster


async def call_etcd(cluster: GuardedCluster, method: str, request: object) -> None:
    async with secure_channel(cluster.nodes[0].address, cluster.ca) as channel:
        stub = EtcdStub(channel)
        login = await stub.Authenticate(etcd.AuthenticateRequest(name="root", password=PASSWORD))
        await getattr(stub, method)(request, metadata=[("token", login.token)])


@pytest.mark.parametrize("way", ["remove", "remove running", "replace", "etcd"])
@pytest.mark.rotated(after=2)
async def test_token_from_the_files_of_a_removed_member_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], way: str
) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client() as root:
        lost = cluster.nodes[2]

        def token_from_files() -> str:
            capsys.readouterr()
            assert token_tool.main(["--data", str(lost.data)]) == 0
            return capsys.readouterr().out.strip()

        async def is_rejected() -> bool:
            async with AsyncClient(cluster.nodes[0].address, tls=cluster.ca, token=token) as kv:
                try:
                    await kv.get("ready")
                except Unauthenticated:
                    return True
                return False

        lost.kill()
        token = token_from_files()
        assert not await is_rejected()
        if way == "replace":
            (location,) = loopback(1)
            await root.replace_member(lost.name, new_name="n4", address=location.address)
            new = NodeProcess("n4", location, tmp_path, ["--join", cluster.endpoints])
            cluster.nodes.append(new)
            new.start(*cluster.flags("n4"))
        elif way == "etcd":
            (identity,) = (one.identity for one in await root.members() if one.name == lost.name)
            await call_etcd(cluster, "MemberRemove", etcd.MemberRemoveRequest(ID=identity))
        else:
            if way == "remove running":
                cluster.start()
            await root.remove_member(lost.name)
        await eventually(is_rejected, "the token is rejected")
        if way == "remove running":
            await asyncio.to_thread(lost.wait)
            with contextlib.suppress(ToolError):  # the node may have deleted its replica
                token = token_from_files()
            assert await is_rejected(), "the node has not received the new key"
        await root.put("after", "a client with a password continues")


@pytest.mark.parametrize("transport", ["frames", "grpc"])
@pytest.mark.rotated(after=1)
async def test_removal_of_a_member_needs_no_new_login(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], transport: str
) -> None:
    audit_log = tmp_path / "audit.log"

    def logins() -> int:
        records = map(json.loads, audit_log.read_text().splitlines())
        return sum((one.get("user"), one["act"]) == ("team", "login") for one in records)

    async with guarded_cluster(tmp_path, options=["--audit-log", str(audit_log)]) as cluster:
        *others, lost = cluster.nodes
        lost.kill()
        assert token_tool.main(["--data", str(lost.data)]) == 0
        token = capsys.readouterr().out.strip()
        addresses = [node.address for node in others]
        options = {"tls": cluster.ca, "timeout": WAIT_TIMEOUT_SECONDS, "transport": transport}

        async def is_rejected_everywhere() -> bool:
            for address in addresses:
                async with AsyncClient(address, token=token, **options) as kv:
                    with contextlib.suppress(Unauthenticated):
                        await kv.get("ready")
                        return False
            return True

        async def has_logged_in_again() -> bool:
            await team.put("team/key", "2")
            return logins() > before

        async with (
            cluster.certified("root") as root,
            AsyncClient(addresses, user="team", password=PASSWORD, **options) as team,
        ):
            await team.put("team/key", "1")
            await root.remove_member(lost.name)
            before = logins()
            await eventually(is_rejected_everywhere, "the signing key is replaced")
            await cluster.log_time_passes(0.3)  # a node sends the new tokens at its next tick
            await team.put("team/key", "1")
            async with team.watch("team/key") as events:  # opens another connection
                await team.put("team/key", "2")
                assert (await anext(events)).value == b"2"
            assert logins() == before

            await root.rotate_token_key()
            await eventually(has_logged_in_again, "the rotation has closed the connections")


@pytest.mark.parametrize("way", ["library", "etcd"])
async def test_keys_and_locks_of_a_removed_user_stay_until_they_expire(
    tmp_path: Path, way: str
) -> None:
    async with (
        guarded_cluster(tmp_path, 1) as cluster,
        cluster.client() as root,
        cluster.client_of("team") as team,
    ):
        await team.put("team/session", "1", ttl=3600)
        await team.lock("team/lock", ttl=3).acquire()
        if way == "etcd":
            await call_etcd(cluster, "UserDelete", etcd.AuthUserDeleteRequest(name="team"))
        else:
            await root.remove_user("team")
        async with root.lock("team/lock", timeout=30):
            assert await root.get("team/session") is not None


@pytest.mark.parametrize("keys", [{"prefix": ""}, {"start": b""}, {"start": "", "end": "m"}])
async def test_grant_with_an_empty_bound_is_rejected_before_a_request(keys: dict) -> None:
    async with AsyncClient(loopback(1)[0].address) as kv:
        with pytest.raises(InvalidRequest, match="is empty; to select all keys, pass everything"):
            await kv.grant("role", **keys, read=True)
