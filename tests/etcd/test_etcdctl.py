"""Runs the same etcdctl commands against etcd and kvorum, and compares their output."""

import asyncio
import hashlib
import io
import json
import re
import signal
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from kvorum_proto.wire.backup_file import verify_backup
from kvorum_server.config.options import Config
from tests.etcd.differential.comparison import TAGGED
from tests.etcd.etcdctl import Etcdctl
from tests.integration.support.audit_log import Audit
from tests.kit.cluster import (
    Cluster,
    NodeProcess,
    eventually,
    loopback,
    running_cluster,
)
from tests.kit.etcd_server import running_etcd
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster
from tests.kit.programs import require


@pytest.fixture
def reference(tmp_path: Path) -> Iterator[Etcdctl]:
    """Yield etcdctl for a new etcd."""
    require("etcd")
    with running_etcd(tmp_path / "etcd", "--bcrypt-cost=4") as address:
        yield Etcdctl(address)


async def assert_same(
    scenario: Callable[[Etcdctl], Awaitable[None]], reference: Etcdctl, subject: Etcdctl
) -> None:
    """Run `scenario` against etcd and kvorum, and compare the transcripts."""
    await scenario(reference)
    await scenario(subject)
    assert "\n".join(subject.transcript) == "\n".join(reference.transcript)


# --- Keys, leases, watches and locks ---


async def keys(ctl: Etcdctl) -> None:
    await ctl.run_all("""
        put a/1 one
        put a/2 two -w json
        put a/3 three --prev-kv
        put a/1 uno --prev-kv
        put b other
        put a/2 --ignore-value
        put missing --ignore-value
        put '' empty
        get a/1
        get a/1 -w json
        get a/1 --rev 2 --print-value-only
        get a/1 --rev 99
        get a/1 --consistency s --hex
        get missing -w json
        get a/1 a/3
        get a/ --prefix --limit 2 -w json
        get a/ --prefix --keys-only --order DESCEND
        get a/ --prefix --sort-by MODIFY
        get a/ --prefix --sort-by VALUE --order DESCEND --limit 1
        get a/3 --from-key
        get '' --prefix
        del missing
        del a/3 --prev-kv
        del a/ --prefix -w json
        compaction 4
        compaction 4
        compaction 99
        compaction 5 --physical
        get a/1 --rev 3
        get a/1 --rev 5
        del '' --from-key --prev-kv
    """)


async def txns(ctl: Etcdctl) -> None:
    await ctl.run("put k v")
    for compare in ('value("k") = "v"', 'mod("k") > "2"', 'create("x") = "0"', 'ver("k") < "2"'):
        await ctl.run("txn", f"{compare}\n\nput k w\nget k\ndel gone\n\nget '' --prefix\n\n")
    await ctl.run("txn -w json", "\nput x 1\nput y 2\nget x z\n\n\n")
    await ctl.run("txn", "\nput x 1\nput x 2\n\n\n")


async def leases(ctl: Etcdctl) -> None:
    lease = (await ctl.run("lease grant 600")).split()[1]
    await ctl.run_all(f"""
        put k v --lease {lease}
        put k w --ignore-lease
        get k -w json
        lease list
        lease timetolive {lease} --keys
        lease keep-alive {lease} --once
    """)
    async with ctl.started(f"lease keep-alive {lease}") as keeper:
        await ctl.read(keeper, 1)
    await ctl.run_all(f"""
        lease revoke {lease}
        get k
        lease revoke {lease}
        lease timetolive {lease}
        lease keep-alive {lease} --once
        lease keep-alive {lease}
        put k v --lease {lease}
        lease list
        lease grant 1
        lease grant 9000000001
    """)


async def watches(ctl: Etcdctl) -> None:
    await ctl.run_all("put w/1 one\nput w/1 uno")
    async with ctl.started("watch w/ --prefix --prev-kv --rev 2") as watch:
        await ctl.read(watch, 8)
        await ctl.run_all("put other x\nput w/2 two\ndel w/ --prefix")
        await ctl.read(watch, 13)
    async with ctl.started("watch w/2 --rev 6 -- printenv ETCD_WATCH_EVENT_TYPE") as watch:
        await ctl.read(watch, 4)
    async with ctl.started("watch --interactive") as watch:
        assert watch.stdin is not None
        watch.stdin.write(b"watch other --rev 2\n")
        await ctl.read(watch, 3)
        watch.stdin.write(b"progress\n")
        await ctl.read(watch, 1)
    await ctl.run_all("compaction 5\nwatch w/1 --rev 2")


async def locks_and_elections(ctl: Etcdctl) -> None:
    await ctl.run("lock job printenv ETCD_LOCK_REV")
    async with ctl.started("lock job") as holder:
        await ctl.read(holder, 2)
        async with ctl.started("lock job echo second") as waiter:
            holder.send_signal(signal.SIGINT)
            await ctl.read(waiter, 1)
            await waiter.wait()
    async with ctl.started("elect boss ann") as first:
        await ctl.read(first, 2)
        async with ctl.started("elect --listen boss") as observer:
            await ctl.read(observer, 2)
            async with ctl.started("elect boss bob") as second:
                first.send_signal(signal.SIGINT)
                await ctl.read(second, 2)
                await ctl.read(observer, 2)


async def mirror(ctl: Etcdctl) -> None:
    await ctl.run("put from/old 1")
    command = f"make-mirror --prefix from/ --dest-prefix to/ {ctl.endpoints}"
    async with ctl.started(command), ctl.started("watch to/ --prefix --rev 1") as watch:
        await ctl.read(watch, 3)
        await ctl.run("put from/new 2")
        await ctl.read(watch, 3)


async def maintenance(ctl: Etcdctl) -> None:
    member = (await Etcdctl(ctl.endpoints).run("member list")).partition(",")[0]
    await ctl.run_all(f"""
        endpoint health
        endpoint health --cluster
        alarm list
        alarm disarm
        defrag
        defrag --cluster
        move-leader {member}
        move-leader 1234
        member remove 1234
        member promote 1234
        member promote {member}
        member update 1234 --peer-urls http://127.0.0.1:1
        member update {member} --peer-urls ftp://127.0.0.1:1
        --user any:body get k
    """)


@pytest.mark.parametrize(
    "scenario", [keys, txns, leases, watches, locks_and_elections, mirror, maintenance]
)
async def test_output_equals_that_of_etcd(
    scenario: Callable[[Etcdctl], Awaitable[None]], reference: Etcdctl, tmp_path: Path
) -> None:
    async with running_cluster(tmp_path, 1, ready=False) as cluster:
        await cluster.leader()
        await assert_same(scenario, reference, Etcdctl(cluster.endpoints))


# --- Users and roles ---


async def accounts(ctl: Etcdctl) -> None:
    await ctl.run_all("""
        auth enable
        user add root:secret
        user add root:again
        user add ann:first
        user add robot --no-password
        user get missing
        user delete missing
        role add ''
        role add team
        role add team
        role get missing
        role delete missing
        role grant-permission missing read k
        role grant-permission team readwrite team/ --prefix
        role grant-permission team readwrite config
        role grant-permission team read config
        role grant-permission team write log/a log/m
        role grant-permission team read x --from-key
        role get team
        role revoke-permission team log/a
        role revoke-permission team log/a log/m
        role add all
        role grant-permission all read '' --prefix
        role get all -w json
        role revoke-permission all '' --prefix
        role get all
        user grant-role missing team
        user grant-role ann missing
        user grant-role ann team
        user grant-role ann all
        user revoke-role ann all
        user revoke-role ann all
        user get ann --detail
        user grant-role root root
        role add root
        user list
        role list
        auth enable
    """)


async def permissions(ctl: Etcdctl) -> None:
    root, ann = "--user root:secret", "--user ann:first"
    await ctl.run_all(f"""
        {root} put config 1
        get config
        user list
        --user ann:wrong get config
        --user missing:first get config
        {ann} get config
        {ann} put config 2
        {ann} put team/a 1
        {ann} get team/ --prefix
        {ann} get team/ --from-key
        {ann} get x --from-key
        {ann} del '' --prefix
        {ann} endpoint health
        {ann} user get ann
        {ann} user get root
        {ann} role get team
        {ann} role get all
        {ann} user list
        {ann} user grant-role ann root
        {ann} auth disable
        {root} auth enable
        {root} user delete root
        {root} user revoke-role root root
        {root} role delete root
        {root} role delete team
        {ann} get config
        {root} user get ann
    """)
    await ctl.run(f"{root} user passwd ann --interactive=false", "second\n")
    await ctl.run_all(f"""
        {ann} user get ann
        --user ann:second user get ann
        {root} user delete ann
        {root} auth disable
        get config
        {root} get config
        user delete root
        role delete root
    """)


@pytest.mark.rotated
async def test_auth_commands_over_tls_equal_those_of_etcd(
    reference: Etcdctl, tmp_path: Path
) -> None:
    cluster = GuardedCluster(tmp_path)
    try:
        cluster.start()
        leader = await cluster.leader(0)
        follower = next(node for node in cluster.nodes if node is not leader)
        subject = Etcdctl(f"https://{follower.address}", "--cacert", cluster.ca)
        await assert_same(accounts, reference, subject)
        members = await subject.run("--user ann:first member list")
        assert all(f"https://{node.address}, false" in members for node in cluster.nodes)
        root = cluster.authority.user("root")
        login = f"--cert {root.certificate} --key {root.key}"
        statuses = await subject.run(f"{login} endpoint status --cluster")
        assert statuses.count(Config().etcd_api_version) == len(cluster.nodes)
        subject.transcript = reference.transcript[:]
        await assert_same(permissions, reference, subject)
    finally:
        cluster.end()


async def test_watch_continues_after_its_token_becomes_invalid(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with (
        guarded_cluster(tmp_path, 1, options=audit.options) as cluster,
        cluster.client() as kv,
    ):
        login = ("--cacert", cluster.ca, "--user", f"team:{PASSWORD}")
        ctl = Etcdctl(f"https://{cluster.endpoints}", *login)
        await kv.put("team/k", "before")
        async with ctl.started("watch team/k --rev 1") as watch:
            assert await ctl.read(watch, 3) == ["PUT", "team/k", "before"]
            await kv.set_password("team", PASSWORD)
            await audit.line(act="etcdserverpb.Watch/Watch", outcome="refused")
            await kv.put("team/k", "after")
            assert await ctl.read(watch, 3) == ["PUT", "team/k", "after"]


async def test_health_needs_any_user_and_snapshot_needs_the_backup_capability(
    tmp_path: Path,
) -> None:
    file, audit = tmp_path / "snapshot.db", Audit(tmp_path)
    async with (
        guarded_cluster(tmp_path, 1, options=(*audit.options, *TAGGED)) as cluster,
        cluster.client() as kv,
    ):
        url, node = f"https://{cluster.endpoints}", cluster.authority.node("n1")
        nothing, backup = (
            Etcdctl(url, "--cacert", cluster.ca, "--user", f"{user}:{PASSWORD}")
            for user in ("nothing", "backup")
        )
        as_node = Etcdctl(url, "--cacert", node.ca, "--cert", node.certificate, "--key", node.key)
        assert "is healthy" in await nothing.run("endpoint health")
        for ctl in (nothing, as_node):
            assert Config().etcd_api_version in await ctl.run("endpoint status")
            assert await ctl.run("alarm list") == ""
        assert "permission denied" in await nothing.run(f"snapshot save {file}")
        for number in range(4):
            await kv.put(f"large/{number}", bytes(1 << 20))
        assert "Snapshot saved" in await backup.run(f"snapshot save {file}")
        await audit.line(user="backup", act="etcdserverpb.Maintenance/Snapshot", outcome="done")
    data = file.read_bytes()
    assert (len(data) % 512, data[-32:]) == (32, hashlib.sha256(data[:-32]).digest())
    assert verify_backup(io.BytesIO(data), "snapshot.db").items == 5


# --- Commands whose output depends on the cluster ---


async def test_status_and_member_list_have_the_fields_of_etcd(
    reference: Etcdctl, cluster: Cluster
) -> None:
    def shape(value: object) -> object:
        if isinstance(value, dict):
            return {name: shape(field) for name, field in value.items()}
        return shape(value[0]) if isinstance(value, list) else type(value)

    subject = Etcdctl(cluster.nodes[0].address)
    expected, members = [
        json.loads(await ctl.run("member list -w json"))["members"] for ctl in (reference, subject)
    ]
    assert shape(members) == shape(expected)
    assert {one["name"]: one["clientURLs"] for one in members} == {
        node.name: [f"http://{node.address}"] for node in cluster.nodes
    }
    expected, statuses = [
        json.loads(await ctl.run("endpoint status --cluster -w json"))
        for ctl in (reference, subject)
    ]
    assert shape(statuses) == shape(expected)
    ids, leader = {one["name"]: one["ID"] for one in members}, await cluster.leader()
    assert {one["Status"]["header"]["member_id"] for one in statuses} == set(ids.values())
    assert {one["Status"]["leader"] for one in statuses} == {ids[leader.name]}


async def test_node_without_the_partition_reports_its_leader(tmp_path: Path) -> None:
    options = ("--partitions", "2", "--replicas", "1", "--etcd-tag", "t")
    async with running_cluster(tmp_path, 2, options=options) as cluster, cluster.client() as kv:
        leader = await cluster.leader((await kv.partition_of("{t}")).group)
        ids = {member.name: member.identity for member in await kv.members()}
        output = await Etcdctl(cluster.endpoints).run("endpoint status -w json")
        statuses = [one["Status"] for one in json.loads(output)]
        assert [one["leader"] for one in statuses] == [ids[leader.name]] * 2
        assert sorted("raftIndex" in one for one in statuses) == [False, True]


async def test_members_are_promoted_moved_and_removed(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 2) as cluster, cluster.client() as kv:
        ctl, (location, other) = Etcdctl(cluster.endpoints), loopback(2)
        joining = NodeProcess("n3", location, tmp_path, ["--join", cluster.endpoints])
        cluster.nodes.append(joining)
        await kv.add_member("n3", location.address, learner=True)
        joining.start()

        async def is_settled() -> bool:
            return (await kv.membership()).settled

        async def is_listed() -> bool:
            return (
                f"n3, http://{location.address}, http://{location.address}, true"
                in await ctl.run("member list")
            )

        await eventually(is_listed, "the learner is listed")
        await eventually(is_settled, "the learner has its replicas")
        ids = {member.name: f"{member.identity:x}" for member in await kv.members()}
        assert "bad leader transferee" in await ctl.run(f"move-leader {ids['n3']}")
        assert "promoted in cluster" in await ctl.run(f"member promote {ids['n3']}")
        await eventually(is_settled, "the learner votes")
        assert not any(member.learner for member in await kv.members())

        target = "n2" if (await cluster.leader()).name == "n1" else "n1"
        assert "Leadership transferred" in await ctl.run(f"move-leader {ids[target]}")
        assert (await cluster.leader()).name == target

        joining.kill()
        update = f"member update {ids['n3']} --peer-urls http://"
        assert "Peer URLs already exists" in await ctl.run(update + cluster.nodes[0].address)
        assert "updated in cluster" in await ctl.run(update + other.address)
        assert other.address in [member.address for member in await kv.members()]
        assert "removed from cluster" in await ctl.run(f"member remove {ids['n3']}")
        await eventually(is_settled, "the member has left")
        assert sorted(member.name for member in await kv.members()) == ["n1", "n2"]


async def test_unsupported_commands_name_the_remedy(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        ctl = Etcdctl(cluster.endpoints)
        assert "kvorum member add" in await ctl.run("member add n4 --peer-urls http://127.0.0.1:1")
        assert "kvorum verify" in await ctl.run("endpoint hashkv")
        await ctl.run("user add root:secret")
        assert re.search("auth cannot be enabled yet: .* TLS", await ctl.run("auth enable"))


async def test_cli_accepts_the_lease_ids_of_etcdctl(cluster, kv, kvorum):
    lease = (await Etcdctl(cluster.endpoints).run("lease grant 600")).split()[1]
    await asyncio.to_thread(kvorum, "put", "k", "v", "--lease", lease)
    assert (await kv.get("k")).lease == int(lease, 16)
    await asyncio.to_thread(kvorum, "lease", "revoke", lease)
    assert await kv.get("k") is None
