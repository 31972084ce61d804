"""Repair of real nodes: a lost majority, a corrupt log, and the offline tools."""

import asyncio
import json
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from kvorum import AsyncClient, KvorumError, problems_of
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    NodeProcess,
    eventually,
    loopback,
    run_program,
    running_cluster,
)
from tests.kit.fork_server import SERVER

pytestmark = pytest.mark.timeout(120)

WRITES = 200


def tool(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a ``kvorum-server`` subcommand."""
    return run_program(SERVER, *arguments)


async def has_all_keys(client: AsyncClient) -> bool:
    items = await client.get_many([f"key {number}" for number in range(WRITES)])
    return all(item is not None for item in items.values())


async def wait_for_advice(cluster: Cluster, remedy: str, count: int) -> None:
    """Wait until ``doctor`` gives `remedy` for `count` quarantined logs, and no wrong advice."""

    async def is_advised() -> bool:
        async with cluster.client() as client:
            problems = problems_of(await client.cluster_status())
        assert "member add" not in str(problems)
        remedies = [problem.remedy for problem in problems if "log quarantined" in problem.text]
        return sum(remedy in given for given in remedies) == count

    await eventually(is_advised, f"doctor advises {remedy}")


async def fill(cluster: Cluster) -> None:
    async with cluster.client() as client:
        await client.put_many({f"key {number}": "v" for number in range(WRITES)})
    await cluster.caught_up()


async def in_log(node: NodeProcess, pattern: str) -> None:
    async def is_logged() -> bool:
        return re.search(pattern, node.log) is not None

    await eventually(is_logged, f"{node.name} logs {pattern!r}")


def joining(name: str, directory: Path, members: Iterable[NodeProcess]) -> NodeProcess:
    """Return a new node that is configured to join `members`."""
    (location,) = loopback(1)
    addresses = ",".join(node.address for node in members)
    return NodeProcess(name, location, directory, ["--join", addresses])


async def test_survivor_recovers_from_a_lost_majority_and_adds_members(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fill(cluster)
        for node in cluster.nodes:
            node.kill()
        lost, _, survivor = cluster.nodes
        report = json.loads(tool("verify", "--data", str(survivor.data), "--output", "json").stdout)
        assert report["clean"], report
        recovered = tool(
            *("recover", "--data", str(survivor.data), "--force-new-cluster"),
            *("--yes", report["cluster_id"]),
        )
        assert recovered.returncode == 0, recovered.stderr
        assert "NEVER START THE OTHER NODES AGAIN with their data (n1, n2)" in recovered.stdout
        survivor.start()
        await serves_alone(survivor)
        new_id = await identity_of_cluster(survivor)
        assert f"the new cluster {new_id}" in recovered.stdout
        assert new_id != report["cluster_id"]
        lost.start()
        await in_log(lost, "role=candidate")
        await serves_alone(survivor)
        lost.kill()
        cluster.nodes.append(joining("n4", tmp_path, [survivor]))
        await grows(survivor, cluster.nodes[-1])


async def serves_alone(survivor: NodeProcess) -> None:
    async with AsyncClient(survivor.address, timeout=WAIT_TIMEOUT_SECONDS) as client:
        assert await has_all_keys(client)
        await client.put("after", "the recovery")
        members = await client.members()
        assert [member.name for member in members] == ["n3"]


async def grows(survivor: NodeProcess, newcomer: NodeProcess) -> None:
    async with AsyncClient(survivor.address, timeout=WAIT_TIMEOUT_SECONDS) as client:
        await client.add_member(newcomer.name, newcomer.address)
    newcomer.start()

    async def has_everything() -> bool:
        async with AsyncClient(newcomer.address, timeout=1.0) as client:
            try:
                item = await client.get("after", max_staleness=60)
            except KvorumError:
                return False
            return item is not None

    await eventually(has_everything, "the new node has the survivor's data")


async def identity_of_cluster(node: NodeProcess) -> str:
    async with AsyncClient(node.address, timeout=WAIT_TIMEOUT_SECONDS) as client:
        return (await client.status(node.address)).cluster_id.hex()


@pytest.mark.essential
async def test_node_with_a_corrupt_log_is_quarantined_and_replaced(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fill(cluster)
        victim = cluster.nodes[0]
        async with cluster.client() as client:
            before = await client.status(victim.address)
        victim.kill()
        corrupt(victim)
        victim.start()

        async def logs_replacement_steps() -> bool:
            return "kvorum member replace n1" in victim.log

        await eventually(logs_replacement_steps, "the node logs how to replace it")
        await wait_for_advice(cluster, "kvorum member replace n1", 1)
        assert "quarantine-1" in victim.log
        assert (victim.data / "quarantine-1/log").is_dir()
        assert "at byte" in (victim.data / "quarantine-1/damage.txt").read_text()
        inspected = await asyncio.to_thread(
            tool, "verify", "--data", str(victim.data / "quarantine-1")
        )
        assert inspected.returncode == 1
        assert "damage: log/" in inspected.stdout
        async with cluster.client() as client:
            await client.replace_member("n1")

        async def has_rejoined() -> bool:
            return await cluster.applied(victim) >= WRITES // 100

        await eventually(has_rejoined, "the node serves a replica again")
        async with cluster.client() as client:
            assert (await client.status(victim.address)).identity != before.identity
            assert await has_all_keys(client)
        assert "Traceback" not in victim.log


async def test_three_corrupt_nodes_do_not_bootstrap_an_empty_cluster(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fill(cluster)
        for node in cluster.nodes:
            node.kill()
            corrupt(node)
        cluster.start()
        for node in cluster.nodes:

            async def quarantined(node: NodeProcess = node) -> bool:
                return "must join again" in node.log

            await eventually(quarantined, f"{node.name} is quarantined")
        await wait_for_advice(cluster, "Recovering without the log", 3)
        with pytest.raises(KvorumError):
            async with cluster.client(timeout=3.0) as client:
                await client.put("empty", "cluster")


def corrupt(node: NodeProcess) -> None:
    """Flip a bit in the first record of the log, on which all later records depend."""
    path = sorted((node.data / "log").glob("*.wal"))[0]
    content = bytearray(path.read_bytes())
    content[100] ^= 1
    path.write_bytes(content)


async def test_offline_tools_reject_a_running_node_and_print_help(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        recover = ["recover", "--force-new-cluster", "--yes", "x"]
        for arguments, code in ((["verify"], 2), (recover, 1)):
            refused = tool(*arguments, "--data", str(node.data))
            assert refused.returncode == code
            assert "is in use by another kvorum-server" in refused.stderr
            assert refused.stderr.count("\n") == 1
        node.kill()
        checked = tool("verify", "--data", str(node.data))
        assert (checked.returncode, checked.stderr) == (0, "")
        assert checked.stdout.endswith("no damage found\n")
        help_text = tool("--help").stdout
        for name in ("verify", "recover", "reset"):
            assert f"kvorum-server {name}" in help_text
            assert f"usage: kvorum-server {name}" in tool(name, "--help").stdout
