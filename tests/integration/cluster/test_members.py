"""Membership changes through the CLI on real nodes, up to replacing every node under load."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.integration.support.history import History
from tests.integration.support.load import load
from tests.integration.support.members import (
    add,
    done,
    kvorum,
    membership,
    newcomer,
    node_of,
    wait_for_removal,
)
from tests.kit.cluster import (
    UNREACHABLE,
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Location,
    NodeProcess,
    eventually,
    loopback,
    running_cluster,
)
from tests.kit.protocols import each_protocol

pytestmark = pytest.mark.timeout(180)


async def started(endpoints: str, *arguments: str) -> asyncio.subprocess.Process:
    """Start ``kvorum`` as a subprocess."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        "from kvorum_cli.main import main; main()",
        *("--endpoints", endpoints, "--timeout", "30"),
        *arguments,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    )


async def identities(cluster: Cluster) -> dict[str, int]:
    return {member.name: member.identity for member in (await membership(cluster)).members}


async def any_follower(cluster: Cluster) -> NodeProcess:
    """Return a node that leads no group."""
    leaders = [await cluster.leader(group) for group in (0, 1)]
    return next(node for node in cluster.nodes if node not in leaders)


async def settled(cluster: Cluster, *expected: str) -> None:
    """Wait until the members are `expected` and every group has applied the change."""

    async def holds() -> bool:
        now = await membership(cluster)
        joined = not now.expected and [one.name for one in now.members] == list(expected)
        return joined and now.settled

    await eventually(holds, f"the members are {expected}, in every group")


async def replace(cluster: Cluster, directory: Path, old: str, name: str) -> None:
    """Run ``member replace --wait``, and start the new node while the command waits."""
    (location,) = loopback(1)
    process = await started(
        cluster.endpoints, "member", "replace", old, name, location.address, "--wait"
    )
    assert process.stdout is not None
    first, second = await process.stdout.readline(), await process.stdout.readline()
    assert first.decode() == f"{name} may join; start it with an empty --data directory:\n"
    assert process.stderr is not None
    await process.stderr.readuntil(f"waiting for {name} to be started".encode())
    await newcomer(cluster, directory, name, location, second.decode().strip())
    output, error_output = await process.communicate()
    assert output.decode() == f"{name} has replaced {old}\n", error_output.decode()


@each_protocol
async def test_replacing_every_node_under_load_is_linearizable(
    consensus: str, tmp_path: Path
) -> None:
    history = History()
    async with (
        running_cluster(tmp_path, options=["--consensus", consensus]) as cluster,
        load(cluster, history),
        cluster.client() as idle,
    ):
        assert await idle.get("nothing") is None
        await add(cluster, tmp_path, "m0")
        await add(cluster, tmp_path, "m1")
        await settled(cluster, "m0", "m1", "n1", "n2", "n3")

        leader = await cluster.leader()
        await done(cluster, "member", "remove", leader.name)
        await wait_for_removal(cluster, leader.name)
        rest = [node.name for node in cluster.nodes if node.name.startswith("n")]
        await settled(cluster, "m0", "m1", *rest)

        for number, old in enumerate(rest, 2):
            await replace(cluster, tmp_path, old, f"m{number}")
            await wait_for_removal(cluster, old)
        await settled(cluster, "m0", "m1", "m2", "m3")
        await done(cluster, "member", "remove", "m0")
        await wait_for_removal(cluster, "m0")
        await settled(cluster, "m1", "m2", "m3")
        assert await idle.get("nothing") is None, "an idle client learns of m1"
    history.check()
    assert history.acknowledged > 500


async def test_watch_only_client_follows_the_cluster_to_new_nodes(
    tmp_path: Path,
) -> None:
    async with (
        running_cluster(tmp_path, count=1) as cluster,
        cluster.client() as listener,
        listener.watch("k") as watch,
    ):
        (first,) = cluster.nodes
        first.kill()  # closes the request stream, which is never reopened
        first.start()
        async with cluster.client() as kv:
            await kv.put("k", "before")
        assert (await watch.next(timeout=WAIT_TIMEOUT_SECONDS)).value == b"before"
        await replace(cluster, tmp_path, first.name, "m1")
        await wait_for_removal(cluster, first.name)
        async with cluster.client() as kv:
            await kv.put("k", "after")
        assert (await watch.next(timeout=WAIT_TIMEOUT_SECONDS)).value == b"after"


async def test_remove_waits_after_its_only_endpoint_has_left(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await settled(cluster, "n1", "n2", "n3")
        process = await started(node_of(cluster, "n3").address, "member", "remove", "n3")
        assert process.stdout is not None
        assert await process.stdout.readline() == b"n3 will be removed\n"
        with contextlib.suppress(ProcessLookupError):  # the command may have finished
            process.send_signal(signal.SIGSTOP)
        try:
            await wait_for_removal(cluster, "n3")
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGCONT)
        output, error_output = await process.communicate()
        assert (process.returncode, output) == (0, b"n3 is no longer a member\n"), error_output


async def test_member_commands_report_state_and_reject_invalid_changes(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path) as cluster:
        table: list[str] = []

        async def all_are_healthy() -> bool:
            table[:] = (await done(cluster, "member", "list")).splitlines()
            return all(row.endswith("healthy") for row in table[1:])

        await eventually(all_are_healthy, "every member is listed as healthy")
        assert table[0].split() == ["NAME", "ADDRESS", "ROLE", "LAG", "IDENTITY", "STATE"]
        assert [row.split()[0] for row in table[1:]] == ["n1", "n2", "n3"]

        wrong = await kvorum(cluster, "member", "remove", "nn2")
        assert (wrong.code, wrong.output) == (5, "")
        assert "no member is named 'nn2'; did you mean 'n2'" in wrong.error_output
        taken = await kvorum(cluster, "member", "add", "n1", UNREACHABLE)
        assert taken.code == 5
        assert "n1 is a member already" in taken.error_output
        bad = await kvorum(cluster, "member", "add", "n4", "nowhere")
        assert bad.code == 2

        learner = await add(cluster, tmp_path, "m4", "--learner")
        await settled(cluster, "m4", "n1", "n2", "n3")
        assert "learner" in await done(cluster, "member", "list")
        assert (await done(cluster, "member", "promote", "m4")).endswith("m4 votes\n")
        found = await membership(cluster)
        assert all("m4" in group.voters for group in found.groups)

        transfer_output = await done(cluster, "member", "transfer", "m4")
        assert transfer_output.endswith("m4 leads groups 0, 1\n")
        assert await cluster.leader(1) is learner

        await done(cluster, "member", "add", "m5", UNREACHABLE)
        listed = json.loads(await done(cluster, "member", "list", "--output", "json"))
        assert [one["state"] for one in listed["members"]][-1] == "expected"
        await done(cluster, "member", "remove", "m5")
        assert "m5" not in await done(cluster, "member", "list")

        for name in ("n1", "n2"):
            node_of(cluster, name).kill()
        # Two of four nodes are not a quorum, so the removal cannot complete.
        dead = await kvorum(cluster, "member", "remove", "n1", "--timeout", "1")
        assert dead.code in (4, 6)
        assert len(dead.error_output.splitlines()) == 1


async def test_removal_that_would_lose_quorum_is_rejected_with_a_reason(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path) as cluster:
        victim = await any_follower(cluster)
        victim.kill()
        others = [node for node in cluster.nodes if node is not victim]

        async with cluster.client() as kv:

            async def is_missed() -> bool:
                peers = [
                    peer for node in others for peer in (await kv.status(node.address)).members
                ]
                return not any(peer.connected for peer in peers if peer.name == victim.name)

            await eventually(is_missed, "the other nodes know of the removal")
        answer = await kvorum(cluster, "member", "remove", others[0].name, "--no-wait")
        assert answer.code == 5
        assert f"{victim.name} is not connected" in answer.error_output
        assert sorted(await identities(cluster)) == ["n1", "n2", "n3"]


async def test_node_with_a_lost_disk_rejoins_under_the_same_name(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await kv.put("k", "kept")
        lost = await any_follower(cluster)
        before = await identities(cluster)
        lost.kill()
        output = await done(cluster, "member", "replace", lost.name)
        command = output.splitlines()[1].split()
        members = command[command.index("--join") + 1]
        assert lost.address not in members
        cluster.nodes.remove(lost)
        directory = tmp_path / "fresh"
        directory.mkdir()
        location = Location(lost.address)
        await newcomer(cluster, directory, lost.name, location, output.splitlines()[1].strip())
        await settled(cluster, "n1", "n2", "n3")
        after = await identities(cluster)
        changed = {name for name in before if before[name] != after[name]}
        assert changed == {lost.name}


async def test_removed_node_exits_when_restarted(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        node = await any_follower(cluster)
        await done(cluster, "member", "remove", node.name)
        await wait_for_removal(cluster, node.name)
        rest = sorted(await identities(cluster))
        notices = node.log.count("removed from the cluster")
        node.start()
        assert await asyncio.to_thread(node.wait) == 0, "a removed node exits after a restart"
        assert node.log.count("removed from the cluster") == notices + 1
        await cluster.ready()
        assert sorted(await identities(cluster)) == rest
