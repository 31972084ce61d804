"""A restore on one node, from which the other nodes receive the data."""

import asyncio
import contextlib
import json
import os
import shutil
import signal

import pytest

from kvorum import AsyncClient, InvalidRequest, KvorumError, problems_of
from kvorum_server.storage.pending_restore import read_pending
from tests.kit.cluster import (
    Cluster,
    NodeProcess,
    eventually,
    loopback,
    run_program,
)
from tests.kit.fork_server import KVORUM, SERVER

DATA = {f"key/{number}": str(number) for number in range(200)}


@contextlib.asynccontextmanager
async def saved_cluster(directory, nodes=3, options=()):
    """Provide a running cluster whose backup.kvb has DATA, but not the key "later"."""
    cluster = Cluster(directory, nodes, options=options)
    try:
        cluster.start()
        async with cluster.client() as kv:
            await kv.put_many(DATA)
            await kv.backup(directory / "backup.kvb")
            await kv.put("later", "")
        yield cluster
    finally:
        cluster.end()


def config_of(node, extra=""):
    file = node.data.with_suffix(".toml")
    file.write_text(f'name = "{node.name}"\ndata = "{node.data}"\n{extra}')
    return f"--config={file}"


def restore(node, *options, code=0, extra=""):
    return restore_from(node.data.parent, config_of(node, extra), *options, code=code)


def restore_from(directory, *options, code=0, **variables):
    file = str(directory / "backup.kvb")
    done = run_program(KVORUM, "backup", "restore", file, *options, **variables)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def reset(*nodes, code=0):
    for node in nodes:
        done = run_program(SERVER, "reset", config_of(node))
        assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


async def logged(node, text):
    async def has_text():
        await asyncio.sleep(0.05)
        return text in node.log

    await eventually(has_text, f"{node.name} logs {text!r}")


async def check_restored(cluster, replicas=3):
    async with cluster.client() as kv:
        assert {item.key.decode(): item.value.decode() async for item in kv.scan()} == DATA

        async def is_settled():
            await asyncio.sleep(0.1)
            return (await kv.membership()).settled

        await eventually(is_settled, "each partition has its replicas")
        _, *partitions = (await kv.membership()).groups
        assert {len(one.voters) for one in partitions} == {replicas}
        revision = (await kv.put("key/0", "0")).revision
    verified = run_program(KVORUM, "verify", "--endpoints", cluster.endpoints)
    assert verified.returncode == 0, verified.stdout + verified.stderr
    return revision


@pytest.mark.parametrize(("nodes", "partitions"), [(3, 1), (5, 1), (5, 4)])
@pytest.mark.rotated(after=1)
async def test_other_nodes_receive_the_data(tmp_path, nodes, partitions):
    async with saved_cluster(tmp_path, nodes, ["--partitions", str(partitions)]) as cluster:
        *others, last = cluster.nodes
        revisions = []
        for _ in range(2):
            cluster.end()
            report = restore(last)
            assert cluster.initial.split(",")[0] in report
            assert "stop working" not in report
            reset(*others)
            cluster.start()
            revisions.append(await check_restored(cluster))
        assert revisions[1] > revisions[0] + 1000, "fencing tokens must not repeat"
        cluster.end()
        cluster.start()
        await check_restored(cluster)
    assert run_program(SERVER, "verify", "--data", str(last.data / "old-1")).returncode == 0


async def test_partition_rejects_writes_until_it_has_a_second_copy(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await kv.put_many({f"large/{number}": bytes(500_000) for number in range(20)})
            await kv.backup(tmp_path / "backup.kvb")
        cluster.end()
        restore(cluster.nodes[0])
        reset(*cluster.nodes[1:])
        for node in cluster.nodes:
            node.start("--snapshot-bytes-per-second", "100000")
        async with cluster.client() as kv:
            assert not (await kv.membership()).settled
            with pytest.raises(KvorumError, match="still being copied"):
                await kv.put("key", "on one disk", timeout=3)
            _, partition = await kv.compare_states(timeout=2)
            assert not partition.has_quorum
            assert partition.finding.startswith("only n1 has the restored data")
            cluster.nodes[0].kill()
            problems = problems_of(await kv.cluster_status())
            (problem,) = (one for one in problems if "partition 1" in one.text)
            assert problem.text.startswith("no responding node holds partition 1")
            assert "repeat the restore" in problem.remedy
        cluster.end()
        cluster.start()
        async with cluster.client() as kv:
            assert all(one.has_quorum for one in await kv.compare_states())
            assert await kv.count(prefix="large/") == 20


@pytest.mark.rotated
async def test_reset_nodes_wait_for_a_restored_node_that_had_joined(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        initial = list(cluster.nodes)
        joined = NodeProcess("n4", loopback(1)[0], tmp_path, ["--join", cluster.endpoints])
        async with cluster.client() as kv:
            await kv.add_member("n4", joined.address)
            cluster.nodes.append(joined)
            joined.start()

            async def is_voter():
                membership = await kv.membership()
                return len(membership.members) == 4 and membership.settled

            await eventually(is_voter, "n4 votes")
            await asyncio.sleep(0.5)
        cluster.end()
        assert "directory of 'n4'" in restore(joined, "--name=n1", code=2)
        restore(joined)
        reset(*initial)
        for node in initial:
            node.start()
        async with cluster.client(timeout=3) as kv:
            with pytest.raises(KvorumError):
                await kv.put("empty", "cluster")
        joined.start()
        await check_restored(cluster, replicas=4)


@pytest.mark.rotated
async def test_forgotten_nodes_are_reported_and_keep_their_data(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        first, *forgotten = cluster.nodes
        assert "in use" in restore(first, code=5)
        first.kill()
        restore(first)
        assert "reset only the others" in reset(first, code=1)
        first.start()
        await logged(first, "n3 still has the data of cluster")
        async with cluster.client() as kv:
            assert await kv.get("later")
            for node in forgotten:
                await logged(node, "kvorum-server reset")
                (alarm,) = (await kv.status(node.address)).alarms
                assert alarm.startswith("n1 was restored from a backup")
        first.signal(signal.SIGTERM)
        assert first.wait() == 0
        cluster.end()
        reset(*forgotten)
        cluster.start()
        await check_restored(cluster)


async def restore_alone(cluster):
    """Restore and start the first node as a cluster of its own."""
    first = cluster.nodes[0]
    restore(first, f"--initial-cluster=n1={first.address}")
    await serve(first)


async def serve(*nodes):
    """Start `nodes`, and wait until they accept a write."""
    for node in nodes:
        node.start()
    for node in nodes:
        async with AsyncClient(node.address, timeout=30) as kv:
            await kv.put("key/0", "0")


@pytest.mark.rotated
async def test_omitted_majority_exits_until_the_restored_node_stops(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        first, second, third = cluster.nodes
        cluster.end()
        await restore_alone(cluster)
        second.start()
        third.start()
        assert (second.wait(), third.wait()) == (2, 2)
        assert "n1 serves the restored or recovered cluster" in third.log

        # A peer that only listens, without a quorum, does not serve the old cluster.
        first.end()
        second.start()
        async with AsyncClient(second.address, timeout=30) as kv:
            await eventually(lambda: responds(kv, second), "n2 listens")
        await serve(first)
        third.start()
        assert third.wait() == 2

        first.end()
        await serve(third)
        async with AsyncClient(third.address) as kv:
            assert await kv.get("later")


async def responds(kv, node):
    await asyncio.sleep(0.05)
    with contextlib.suppress(KvorumError):
        return await kv.status(node.address, timeout=1)


@pytest.mark.rotated
async def test_mistaken_restore_raises_an_alarm_and_allows_a_rolling_restart(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        first, *others = cluster.nodes
        first.end()
        await restore_alone(cluster)
        for node in others:
            node.end()
            await serve(node)
        async with AsyncClient(others[0].address) as kv:
            assert await kv.get("later")

            async def alarms():
                await asyncio.sleep(0.05)
                return (await kv.status(others[0].address)).alarms

            await eventually(alarms, "n2 raises the alarm")
            assert (await alarms())[0].startswith("n1 was restored from a backup")


async def test_access_that_was_withdrawn_after_a_file_requires_a_choice(tmp_path):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with cluster.client() as kv:
            await kv.add_user("ann")
            await kv.add_user("leaver")
            await kv.backup(tmp_path / "backup.kvb")
            await kv.remove_user("leaver")
        cluster.end()
        assert "user leaver was removed" in restore(node, code=5)
        assert not (node.data / "old-1").exists()
        report = json.loads(restore(node, "--access=restored", "-o", "json").splitlines()[0])
        assert report["later_access"] == {"withdrawn": ["user leaver was removed"], "granted": []}
        assert len(read_pending(node.data).bootstrap.users.users) == 2
        # The first restore has moved the old catalog aside.
        assert "--access latest" in restore(node, code=5)
        restore(node, "--access=latest")
        cluster.start()
        async with cluster.client() as kv:
            assert [user.name for user in (await kv.accounts()).users] == ["ann"]
            with pytest.raises(InvalidRequest, match="cert revoke"):
                await kv.add_user("leaver")
        cluster.end()
        assert "user leaver was removed" in restore(node, code=5)
        shutil.rmtree(node.data)
        members = f"--initial-cluster={cluster.initial}"
        assert "latest access is unknown" in restore(node, members, "--access=latest", code=5)


async def test_old_data_from_before_the_backup_does_not_readmit_a_user(tmp_path):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with cluster.client() as kv:
            await kv.add_user("leaver")
        cluster.end()
        outdated = shutil.copytree(node.data, tmp_path / "outdated")
        cluster.start()
        async with cluster.client() as kv:
            await kv.remove_user("leaver")
            await kv.revoke_certificate("0A")
            await kv.backup(tmp_path / "backup.kvb")
    restore(node, f"--data={outdated}", "--access=latest")
    users = read_pending(outdated).bootstrap.users
    assert (len(users.users), len(users.revoked_certificates)) == (0, 1)


@pytest.mark.rotated
async def test_second_restored_node_can_be_reset(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        first, second, third = cluster.nodes
        cluster.end()
        restore(first)
        restore(second)
        assert "--discard-restore" in reset(second, code=1)
        assert run_program(SERVER, "reset", config_of(second), "--discard-restore").returncode == 0
        reset(third)
        cluster.start()
        await check_restored(cluster)


async def test_old_files_that_were_moved_back_are_kept(tmp_path):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        cluster.end()
        restore(node)
        for part in ("log", "state"):
            shutil.rmtree(node.data / part)
            (node.data / "old-1" / part).rename(node.data / part)
        node.start()
        assert node.wait() == 2
        assert f"delete {node.data / 'restore.pb'}" in node.log
        (node.data / "restore.pb").unlink()
        cluster.start()
        async with cluster.client() as kv:
            assert await kv.get("later")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
@pytest.mark.parametrize("is_linked", [False, True])
async def test_restore_by_root_after_a_crash_keeps_the_owner(tmp_path, is_linked):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
    state = node.data / "state"
    if is_linked:
        state.symlink_to(state.rename(tmp_path / "disk"))
    for path in (node.data, *node.data.rglob("*"), *state.iterdir()):
        os.chown(path, 1234, 1234)
    # A killed restore leaves files of root, whose inode numbers the next restore can reuse.
    (state / "restoring").mkdir()
    for number in range(50):
        (state / "restoring" / str(number)).touch()
    restore(node)
    assert {path.stat().st_uid for path in (*node.data.rglob("*"), *state.rglob("*"))} == {1234}


async def test_write_quorum_is_kept_unless_the_option_changes_it(tmp_path):
    async with saved_cluster(tmp_path, 3, ["--consensus=paxos", "--write-quorum=3"]) as cluster:
        node = cluster.nodes[0]
    assert "of every node" in restore(node, "--write-quorum=2", extra="write_quorum = 3", code=2)
    for options, quorum in (((), 3), (("--write-quorum=0",), 0)):
        restore(node, *options)
        assert read_pending(node.data).bootstrap.write_quorum == quorum


@pytest.mark.rotated
async def test_lost_disks_use_the_configured_members(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        cluster.end()
        for node in cluster.nodes:
            shutil.rmtree(node.data)
        assert "--initial-cluster" in restore(cluster.nodes[1], code=2)
        restore(cluster.nodes[1], extra=f'initial_cluster = "{cluster.initial}"')
        cluster.start()
        await check_restored(cluster)


@pytest.mark.rotated
async def test_single_node_without_initial_cluster_needs_the_flag_only_after_data_loss(tmp_path):
    cluster = Cluster(tmp_path, 1)
    node = cluster.nodes[0] = NodeProcess("n1", loopback(1)[0], tmp_path, [])
    try:
        node.start(f"--initial-cluster=n1={node.address}")
        async with cluster.client() as kv:
            await kv.put_many(DATA)
            await kv.backup(tmp_path / "backup.kvb")
        node.end()
        assert f"has n1={node.address}," in restore(node)
        shutil.rmtree(node.data)
        assert "even a single one, in --initial-cluster" in restore(node, code=2)
        restore(node, f"--initial-cluster=n1={node.address}")
        node.start()
        await check_restored(cluster, replicas=1)
    finally:
        node.end()


async def test_variables_select_a_node_only_without_a_local_target(tmp_path):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
    variables = {
        "KVORUM_CONFIG": config_of(node).removeprefix("--config="),
        "KVORUM_DATA": str(node.data),
        "KVORUM_NAME": "n1",
        "KVORUM_TLS_CA": str(tmp_path / "missing.pem"),
    }
    trial = f"--data={tmp_path / 'new'}"
    assert "'kvorum up --data" in restore_from(tmp_path, trial, **variables)
    assert "is not empty" in restore_from(tmp_path, f"--data={node.data}", code=5, **variables)
    for option in ("--nodes=3", "--token=t"):
        assert "require --data" in restore_from(tmp_path, option, code=2, **variables)
    assert "give a node's --config" in restore_from(tmp_path, code=2)
    assert not (node.data / "old-1").exists()
    report = json.loads(restore_from(tmp_path, "--output=json", **variables))
    assert (report["data"], report["old_data"]) == (str(node.data), [str(node.data / "old-1")])


async def test_lost_disks_keep_the_replicas_of_the_backup(tmp_path):
    async with saved_cluster(tmp_path, nodes=4) as cluster:
        cluster.end()
        shutil.rmtree(cluster.nodes[0].data)
        assert "with 3 replicas" in restore(cluster.nodes[0], "--initial-cluster", cluster.initial)


async def test_omitted_node_cannot_join_with_its_old_data(tmp_path):
    async with saved_cluster(tmp_path) as cluster:
        cluster.end()
        omitted = cluster.nodes.pop()
        members = cluster.initial.rpartition(",")[0]
        report = json.loads(restore(cluster.nodes[0], f"--initial-cluster={members}", "-o", "json"))
        assert list(report["members"]) == ["n1", "n2"]
        reset(cluster.nodes[1])
        cluster.start()
        await check_restored(cluster, replicas=2)
        omitted.start()
        cluster.nodes.append(omitted)
        assert omitted.wait() == 2
        assert "kvorum-server reset" in omitted.log


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.rotated(after=1)
async def test_outdated_final_backup_cannot_change_the_partitions(tmp_path, is_resumed):
    async with saved_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with cluster.client() as kv:
            await kv.backup(tmp_path / "backup.kvb", final=True)
            if is_resumed:
                await kv.resume_writes()
        cluster.end()
        if not is_resumed:
            assert "etcd's clients" in restore(node, "--partitions=2", "--dry-run")
            assert "etcd's clients" in restore(node, "--partitions=2")
            restore(node, "--partitions=3")
            cluster.start()
            async with cluster.client() as kv:
                await kv.put("newer", "")
            cluster.end()
        assert "has continued since" in restore(node, "--partitions=4", code=5)


async def test_invalid_source_or_option_changes_nothing(tmp_path):
    async with saved_cluster(tmp_path, 1) as cluster:
        cluster.end()
        (node,) = cluster.nodes
        assert "--final" in restore(node, "--partitions=2", code=5)
        assert "consensus" in restore(node, code=2, extra='consensus = "paxos"')
        file = tmp_path / "backup.kvb"
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.write_bytes(content)
        restore(node, code=5)
        cluster.start()
        async with cluster.client() as kv:
            assert await kv.get("later")
