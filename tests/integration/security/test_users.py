"""Users on a real cluster: permissions, node failures, and recovery of lost access."""

import asyncio
import contextlib
import json
from pathlib import Path

import pytest

from kvorum import (
    AsyncClient,
    Get,
    KvorumError,
    LimitExceeded,
    PermissionDenied,
    Transaction,
    Unauthenticated,
    Unavailable,
)
from kvorum_server.types import CATALOG_GROUP
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, run_program
from tests.kit.fork_server import KVORUM, SERVER
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster


async def test_revoked_permission_is_enforced_on_every_node(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client() as root:
        clients = [
            AsyncClient(
                node.address,
                tls=cluster.ca,
                user="team",
                password=PASSWORD,
                timeout=WAIT_TIMEOUT_SECONDS,
            )
            for node in cluster.nodes
        ]
        await clients[0].put("team/a", "1")
        watches = [client.watch(prefix="team/") for client in clients]
        for watch in watches:
            await watch.__aenter__()
        await root.revoke("team", prefix="team/", read=True, write=True)
        for watch, client in zip(watches, clients, strict=True):
            with pytest.raises(PermissionDenied, match="may read all keys from"):
                await watch.next(timeout=WAIT_TIMEOUT_SECONDS)

            async def is_refused(client: AsyncClient = client) -> bool:
                try:
                    await client.get("team/a", max_staleness=60)
                except PermissionDenied:
                    return True
                return False

            await eventually(is_refused, "a stale read is also rejected")
        await cluster.caught_up(CATALOG_GROUP)  # any node may lead the group that gets the writes
        for client in clients:
            with pytest.raises(PermissionDenied):
                await client.put("team/a", "2")
            await client.close()


async def test_token_stays_valid_after_its_issuing_node_crashes(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path) as cluster, cluster.client_of("team") as team:
        for _ in range(2):
            leader = await leader_of(cluster)
            await team.put("team/a", leader.name)
            leader.kill()
            item = await team.get("team/a")
            assert item is not None
            assert item.value == leader.name.encode()
            leader.start(*cluster.flags(leader.name))


async def leader_of(cluster: GuardedCluster):  # type: ignore[no-untyped-def]
    async with cluster.client_of("status") as client:
        while True:
            status = await client.cluster_status()
            names = [one.leader for node in status.nodes for one in node.groups if one.group == 1]
            for node in cluster.nodes:
                if names and names[0] == node.name and node.running:
                    return node


async def test_password_change_invalidates_existing_connections(tmp_path: Path) -> None:
    async with (
        guarded_cluster(tmp_path, 1) as cluster,
        cluster.client() as root,
        cluster.client_of("team") as team,
    ):
        await team.put("team/a", "1")
        await root.set_password("team", "another one")

        # Poll with a read: a write in flight when the node closes the connection has an unknown
        # outcome.
        async def is_rejected() -> bool:
            try:
                await team.get("team/a")
            except Unauthenticated:
                return True
            return False

        await eventually(is_rejected, "the old password is rejected")
        with pytest.raises(Unauthenticated):
            await team.put("team/a", "2")
        async with AsyncClient(
            cluster.endpoints, tls=cluster.ca, user="team", password="another one"
        ) as again:
            await again.put("team/a", "3")


async def test_password_rate_limit_does_not_lock_out_certificate_users(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path, 1) as cluster:
        reasons = set()
        for number in range(15):
            guess = AsyncClient(
                cluster.endpoints, tls=cluster.ca, user="team", password=f"guess {number}"
            )
            async with guess:
                try:
                    await guess.get("team/a")
                except KvorumError as error:
                    reasons.add(str(error).partition(" from")[0])
        assert "no user of this name has this password" in reasons
        assert any("too many wrong passwords" in reason for reason in reasons)
        async with cluster.certified("team") as team:  # from the same address
            await team.put("team/a", "1")


async def test_offline_token_restores_access(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        node.kill()
        result = await asyncio.to_thread(run_program, SERVER, "token", "--data", str(node.data))
        assert (result.returncode, result.stderr) == (0, "")
        cluster.start()
        async with AsyncClient(
            cluster.endpoints,
            tls=cluster.ca,
            token=result.stdout.strip(),
            timeout=WAIT_TIMEOUT_SECONDS,
        ) as rescue:
            await rescue.set_password("root", "never forgotten again")
        async with AsyncClient(
            cluster.endpoints, tls=cluster.ca, user="root", password="never forgotten again"
        ) as root:
            assert (await root.accounts()).enabled


async def test_restored_backup_includes_users(tmp_path: Path) -> None:
    file = tmp_path / "saved.kvorum"
    async with guarded_cluster(tmp_path / "old", 1) as cluster:
        async with cluster.client_of("team") as team:
            await team.put("team/a", "saved")
        with file.open("wb") as saved:
            async with cluster.client_of("backup") as backup:
                await backup.backup(saved)
    assert PASSWORD.encode() not in file.read_bytes()
    restored = GuardedCluster(tmp_path / "new", 1)
    (node,) = restored.nodes
    arguments = ["--data", str(node.data), "--name", node.name, "--token", "once"]
    arguments += ["--revision-min", "1"]
    result = await asyncio.to_thread(
        run_program,
        KVORUM,
        "backup",
        "restore",
        str(file),
        *arguments,
        "--initial-cluster",
        restored.initial,
    )
    assert result.returncode == 0, result.stderr
    try:
        restored.start()
        async with AsyncClient(restored.endpoints, tls=restored.ca) as anonymous:
            with pytest.raises(Unauthenticated):
                await anonymous.get("team/a")
        async with restored.client_of("team") as team:
            item = await team.get("team/a")
            assert item is not None
            assert item.value == b"saved"
            with pytest.raises(PermissionDenied):
                await team.get("other")
    finally:
        restored.end()


async def test_audit_log_records_logins_rejections_and_operations(tmp_path: Path) -> None:
    log = tmp_path / "audit.log"
    options = ("--audit-log", str(log), "--audit-prefixes", "team/money")
    async with guarded_cluster(tmp_path, 1, options=options) as cluster:
        async with cluster.client_of("team") as team:
            await team.put("team/money/1", "9")
            await team.put("team/a", "9")
            with pytest.raises(PermissionDenied):
                await team.get("other")
        async with cluster.client() as root:
            await root.remove_user("nothing")

        async def is_complete() -> bool:
            return "remove_user" in log.read_text()

        await eventually(is_complete, "the audit log contains the last action")
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    found = {(one.get("user", ""), one["act"], one["outcome"]) for one in lines}
    assert {
        ("team", "login", "done"),
        ("team", "put", "done"),
        ("team", "get", "refused"),
        ("root", "remove_user", "done"),
    } <= found
    assert [one["about"] for one in lines if one["act"] == "put"] == [{"key": "team/money/1"}]
    assert PASSWORD not in log.read_text()


@pytest.mark.rotated
async def test_survivor_reports_status_and_keeps_users_after_recovery(
    tmp_path: Path,
) -> None:
    async with guarded_cluster(tmp_path) as cluster:
        async with cluster.client_of("team") as team:
            await team.put("team/a", "1")
        *others, survivor = cluster.nodes
        for node in others:
            node.kill()

        def client_of(user: str) -> AsyncClient:
            return AsyncClient(survivor.address, tls=cluster.ca, user=user, password=PASSWORD)

        async with client_of("team") as team, client_of("status") as watcher:

            async def is_refused() -> bool:
                try:
                    await team.get("team/a", timeout=1)
                except KvorumError as error:
                    return "permission data may be stale" in str(error)
                return False

            await eventually(is_refused, "a node without a quorum rejects the read")
            cluster_id = (await watcher.status(survivor.address)).cluster_id.hex()
        survivor.kill()
        arguments = ["--data", str(survivor.data), "--force-new-cluster", "--yes", cluster_id]
        recovered = await asyncio.to_thread(run_program, SERVER, "recover", *arguments)
        assert recovered.returncode == 0, recovered.stderr
        survivor.start(*cluster.flags(survivor.name))
        async with client_of("team") as team:
            await team.put("team/a", "2", timeout=WAIT_TIMEOUT_SECONDS)
            with pytest.raises(PermissionDenied):
                await team.get("other")
        async with AsyncClient(survivor.address, tls=cluster.ca) as anonymous:
            with pytest.raises(Unauthenticated):
                await anonymous.get("team/a")


async def test_toggling_auth_under_load_loses_no_writes(tmp_path: Path) -> None:
    async with (
        guarded_cluster(tmp_path) as cluster,
        cluster.certified("root") as root,
        cluster.certified("team") as team,
    ):
        stop = asyncio.Event()

        async def present() -> int:
            item = await team.get("team/n")
            return 0 if item is None else int(item.value)

        async def count() -> int:
            done = 0
            while not stop.is_set():
                await team.increment("team/n")
                done += 1
            return done

        counting = [asyncio.create_task(count()) for _ in range(20)]
        try:
            for _ in range(3):
                await root.disable_auth()
                before = await present()
                await root.enable_auth()

                async def has_progressed(before: int = before) -> bool:
                    return await present() > before + 100

                await eventually(has_progressed, "the counter keeps increasing")
        finally:
            stop.set()
        assert sum(await asyncio.gather(*counting)) == await present()


async def test_user_that_fills_all_limits_can_be_removed_and_its_leases_end(tmp_path: Path) -> None:
    options = ("--client-connections-max", "6", "--sessions-max", "4", "--leases-max", "2")
    async with (
        guarded_cluster(tmp_path, 1, options=options) as cluster,
        contextlib.AsyncExitStack() as clients,
    ):
        for number in range(6):
            team = await clients.enter_async_context(cluster.client_of("team"))
            with contextlib.suppress(LimitExceeded):
                await team.put(f"team/{number}", "held", ttl=86_400)
        async with cluster.client_of("status", timeout=1.0) as other:
            with pytest.raises(Unavailable):
                await other.members()
        async with cluster.client() as root:
            await root.put("written", "with a session from the reserve")
            assert await root.count(prefix="team/") == 4, "one key for each session"
            assert await root.remove_user("team", keep_keys=False) == 4

            async def have_ended() -> bool:
                return not await root.leases()

            await eventually(have_ended, "the leases of the removed user have ended")
            assert await root.count(prefix="team/") == 0


async def test_forbidden_key_does_not_prevent_the_other_writes_of_put_many(tmp_path: Path) -> None:
    async with (
        guarded_cluster(tmp_path, 1) as cluster,
        cluster.client() as root,
        cluster.client_of("nothing") as user,
    ):
        await root.grant("nothing", prefix="data/0", read=True, write=True)
        keys = [f"data/{number:03}" for number in range(100)]
        with pytest.raises(PermissionDenied, match="may write the key 'data/other'"):
            await user.put_many(dict.fromkeys(["data/other", *keys], "1"))
        items = [
            (item.key.decode(), item.version) async for item in root.scan(start="data/", end="p")
        ]
        assert items == [(key, 1) for key in keys]
        with pytest.raises(PermissionDenied, match="may read the key 'other'"):
            await user.get_many([*keys, "other"])


async def test_user_that_may_only_read_runs_transactions_without_a_session(tmp_path: Path) -> None:
    async with (
        guarded_cluster(tmp_path, 1, options=("--partitions", "4")) as cluster,
        cluster.client() as root,
        cluster.client_of("nothing") as reader,
    ):
        keys = [f"data/{number}" for number in range(8)]
        await root.put_many(dict.fromkeys(keys, "1"))
        await root.grant("nothing", prefix="data/", read=True, write=False)

        async def sessions() -> int:
            return sum(group.sessions for group in (await root.status(cluster.endpoints)).groups)

        async def read_all(txn: Transaction) -> int:
            return sum([await txn.get(key) is not None for key in keys])

        before = await sessions()
        assert (await reader.txn(then=[Get(keys[0])])).results[0] is not None
        assert await reader.run_transaction(read_all) == len(keys)
        with pytest.raises(PermissionDenied, match="may write the key 'data/0'"):
            await reader.put(keys[0], "2")
        assert await sessions() == before
        await root.grant("nothing", prefix="data/", read=True, write=True)
        await reader.put(keys[0], "2")
        assert await sessions() == before + 1
