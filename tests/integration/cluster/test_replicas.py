"""The number of replicas, and the reported fault tolerance compared with killed nodes."""

import asyncio
import re
from collections.abc import Sequence

import aiohttp
import pytest

from kvorum import Unavailable, UnknownOutcome
from kvorum.testing import Cluster, Node
from kvorum_cli.exits import Exit
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually
from tests.kit.shell import Shell

pytestmark = pytest.mark.slow


def expect_tolerance(kvorum: Shell, nodes: Sequence[Node], failures: int) -> None:
    """Wait until the status, and the dashboard and metrics of `nodes`, all report `failures`."""
    text = (
        f"tolerates {failures} more node" if failures else "one more node failure can stop writes"
    )

    async def is_reported() -> bool:
        async with aiohttp.ClientSession() as http:
            pages = [await (await http.get(f"http://{n.address}/metrics")).text() for n in nodes]
            overview = await (await http.get(f"http://{nodes[0].address}/api/cluster")).json()
        spare = re.findall(r"^kvorum_group_spare_voters\S+ (\S+)", "".join(pages), re.M)
        return (
            min(map(float, spare), default=None) == failures
            and overview["fault_tolerance"]["failures"] == failures
            and text in await asyncio.to_thread(kvorum, "status")
        )

    asyncio.run(eventually(is_reported, f"{failures} tolerated failures are reported"))


def kill_until_unavailable(cluster: Cluster, kvorum: Shell, failures: int) -> None:
    """Kill the partition's leader repeatedly. Writes must survive exactly `failures` kills."""
    alive = list(cluster.nodes)
    for remaining in range(failures, -1, -1):
        expect_tolerance(kvorum, alive, remaining)
        with cluster.client(timeout=WAIT_TIMEOUT_SECONDS) as kv:
            assert kv.increment("rounds") == failures - remaining + 1
        leader = cluster.leader()
        leader.kill()
        alive.remove(leader)
    assert kvorum.json("status")["tolerated_failures"] is None
    with cluster.client(timeout=1) as kv, pytest.raises((Unavailable, UnknownOutcome)):
        kv.put("key", "value")


def test_default_cluster_of_five_survives_two_failures(capsysbinary) -> None:
    with Cluster(5) as cluster:
        with cluster.client(timeout=WAIT_TIMEOUT_SECONDS) as kv:
            assert [len(group.voters) for group in kv.membership().groups] == [5, 5]
        kill_until_unavailable(cluster, Shell(cluster.endpoints, capsysbinary), 2)


@pytest.mark.rotated
def test_small_write_quorum_survives_the_reported_failures(capsysbinary) -> None:
    with Cluster(5, options=["--consensus", "paxos", "--write-quorum", "2"]) as cluster:
        kvorum = Shell(cluster.endpoints, capsysbinary)
        assert "write quorum of 2" in kvorum("cluster", "replicas", "1", code=Exit.REFUSED)
        kill_until_unavailable(cluster, kvorum, 1)


@pytest.mark.rotated
def test_raised_replicas_survive_the_reported_failures(capsysbinary, tmp_path) -> None:
    with Cluster(5, options=["--replicas", "3"]) as cluster:
        kvorum = Shell(cluster.endpoints, capsysbinary)
        expect_tolerance(kvorum, cluster.nodes, 1)

        async def is_advised() -> bool:
            arguments = ("doctor", "--data", str(tmp_path))
            found = await asyncio.to_thread(kvorum.json, *arguments, code=None)
            return found["tolerated_failures"] == 1 and "kvorum cluster replicas 5" in str(
                found["problems"]
            )

        asyncio.run(eventually(is_advised, "doctor advises more replicas"))
        assert "add members first" in kvorum("cluster", "replicas", "6", code=Exit.REFUSED)
        assert kvorum.json("cluster", "replicas", "5") == {"replicas": 5, "settled": True}
        assert kvorum("cluster", "replicas") == "5 replicas per partition\n"
        kill_until_unavailable(cluster, kvorum, 2)


def test_removal_with_dead_successor_is_rejected(capsysbinary) -> None:
    with Cluster(4, options=["--replicas", "3"]) as cluster:
        with cluster.client(timeout=WAIT_TIMEOUT_SECONDS) as kv:
            voters = kv.membership().groups[1].voters
        (spare,) = (node for node in cluster.nodes if node.name not in voters)
        spare.kill()
        # After a restart, no node can still consider the spare connected.
        for node in cluster.nodes:
            if node is not spare:
                node.restart()
        kvorum = Shell(cluster.endpoints, capsysbinary)
        output = kvorum("member", "remove", voters[0], code=Exit.REFUSED)
        assert f"start or remove {spare.name} first" in output
