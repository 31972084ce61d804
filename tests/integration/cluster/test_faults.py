"""Killed, paused and lagging nodes cause no lost writes and no stale reads."""

import asyncio
import itertools
import re
import signal
from pathlib import Path

import pytest

from kvorum import AsyncClient, KvorumError
from tests.integration.support.history import History
from tests.integration.support.http2_proxy import http2_proxies
from tests.integration.support.load import CLIENTS, load
from tests.kit.cluster import Cluster, NodeProcess, eventually, loopback, running_cluster
from tests.kit.protocols import each_protocol

pytestmark = pytest.mark.timeout(120)


@pytest.mark.rotated
async def test_leader_crash_with_mixed_transports_is_linearizable(tmp_path: Path) -> None:
    """Two nodes and all clients use gRPC. The third node uses the frame transport."""
    history = History()
    cluster = Cluster(tmp_path)
    cluster.transport = "grpc"
    first, second, third = cluster.nodes
    try:
        first.start()
        for node in (second, third):
            node.start("--peer-transport", "grpc")
        await cluster.ready()
        async with load(cluster, history):
            for _ in range(3):
                victim = await cluster.leader()
                victim.kill()
                assert await cluster.leader() is not victim
                victim.start(*([] if victim is first else ["--peer-transport", "grpc"]))
                await cluster.caught_up()
    finally:
        cluster.end()
    history.check()


async def test_leader_crash_behind_http2_proxies_is_linearizable(tmp_path: Path) -> None:
    """Clients and peers reach each node only through its proxy."""
    cluster = Cluster(tmp_path)
    behind = loopback(3)
    backends = {
        node.address: location.address for node, location in zip(cluster.nodes, behind, strict=True)
    }
    cluster.transport = "grpc"
    history = History()

    def start(node: NodeProcess) -> None:
        inside = ("--listen", backends[node.address], "--advertise", node.address)
        node.start(*inside, "--peer-transport", "grpc")

    with http2_proxies(backends):
        try:
            for node in cluster.nodes:
                start(node)
            await cluster.ready()
            async with load(cluster, history):
                victim = await cluster.leader()
                victim.kill()
                assert await cluster.leader() is not victim
                start(victim)
                await cluster.caught_up()
        finally:
            cluster.end()
    history.check()


@each_protocol
@pytest.mark.essential
async def test_leader_crash_under_load_is_linearizable(consensus: str, tmp_path: Path) -> None:
    history = History()
    options = ["--consensus", consensus]
    async with running_cluster(tmp_path, options=options) as cluster, load(cluster, history):
        for _ in range(2):
            victim = await cluster.leader()
            victim.kill()
            successor = await cluster.leader()
            assert successor is not victim
            victim.start()
            await cluster.caught_up()
    history.check()


@each_protocol
@pytest.mark.essential
async def test_acknowledged_writes_survive_killing_all_nodes(
    consensus: str, tmp_path: Path
) -> None:
    acknowledged: dict[bytes, bytes] = {}
    async with running_cluster(tmp_path, options=["--consensus", consensus]) as cluster:
        killed = asyncio.Event()

        async def write(kv: AsyncClient, worker: int) -> None:
            for number in itertools.count():
                key, value = b"%d/%d" % (worker, number), b"%d" % number
                try:
                    await kv.put(key, value)
                except KvorumError:
                    if killed.is_set():
                        return
                else:
                    acknowledged[key] = value

        async with cluster.client(timeout=1.0) as kv:
            writers = [asyncio.create_task(write(kv, worker)) for worker in range(64)]

            async def has_enough_writes() -> bool:
                return len(acknowledged) > 3_000

            await eventually(has_enough_writes, "3,000 writes are acknowledged")
            killed.set()
            for node in cluster.nodes:
                node.signal(signal.SIGKILL)
            for node in cluster.nodes:
                node.wait()
            await asyncio.gather(*writers)

        cluster.start()
        async with cluster.client() as kv:
            found = await kv.get_many(list(acknowledged))
        lost = {
            key
            for key, value in acknowledged.items()
            if (item := found[key]) is None or item.value != value
        }
        assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged writes are lost"


@each_protocol
@pytest.mark.essential
@pytest.mark.parametrize("retention", ["0", "1MiB"])
async def test_follower_behind_the_compacted_log_gets_retained_entries_or_a_snapshot(
    consensus: str, retention: str, tmp_path: Path
) -> None:
    small = ["--checkpoint-entries", "50", "--log-tail-entries", "5", "--consensus", consensus]
    small += ["--log-retention-bytes", retention, "--segment-bytes", "16KiB"]

    async with running_cluster(tmp_path, options=small) as cluster:
        leader = await cluster.leader()
        behind = next(node for node in cluster.nodes if node is not leader)
        behind.kill()
        async with cluster.client() as kv:
            for number in range(300):
                await kv.put(f"missed/{number % 100}", b"%d" % number)

            async def cut() -> bool:
                status = await cluster.status(leader)
                return status is not None and status.groups[1].log_first > 200

            await eventually(cut, "the leader has compacted its log")
            behind.start()
            await cluster.caught_up()
            # The catalog may need a snapshot in either case, if its leader has changed.
            installed = re.search(r"snapshot installed +group=1 ", behind.log)
            assert bool(installed) == (retention == "0")
        async with AsyncClient(behind.address) as direct_client:
            stale = [item async for item in direct_client.scan(prefix="missed/", max_staleness=60)]
            assert len(stale) == 100


@pytest.mark.essential
async def test_paused_leader_serves_no_stale_reads(
    tmp_path: Path,
) -> None:
    history = History()
    async with running_cluster(tmp_path) as cluster, load(cluster, history):
        paused = await cluster.leader()
        paused.signal(signal.SIGSTOP)
        # Responses that were already sent account for at most one operation per client.
        target = history.acknowledged + CLIENTS + 200

        async def is_replaced() -> bool:
            return history.acknowledged >= target

        await eventually(is_replaced, "a new leader serves the clients")
        paused.signal(signal.SIGCONT)
        await cluster.caught_up()
    history.check()


async def test_rolling_restart_under_load_exits_cleanly_and_is_linearizable(
    tmp_path: Path,
) -> None:
    history = History()
    async with running_cluster(tmp_path) as cluster, load(cluster, history):
        for node in cluster.nodes:
            node.signal(signal.SIGTERM)
            assert await asyncio.to_thread(node.wait) == 0
            node.start()
            await cluster.caught_up()
    history.check()


async def test_write_quorum_two_of_five_needs_four_nodes_to_elect(tmp_path: Path) -> None:
    """Check the description of ``--write-quorum 2`` in docs/reference/consensus.md.

    Three nodes may be down if the leader is not among them, and the next leader has every
    acknowledged write.
    """
    chosen = ["--replicas", "5", "--consensus", "paxos", "--write-quorum", "2"]

    async with running_cluster(tmp_path, 5, options=chosen) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        witness, *others = (node for node in cluster.nodes if node is not leader)
        await cluster.caught_up()
        for node in others:
            node.kill()
        written = {b"%d" % number: b"%d" % (number * number) for number in range(200)}
        await kv.put_many(written)

        leader.kill()
        for node in others[:2]:
            node.start()
        # Three of five are a majority, but two of them never received these writes.
        with pytest.raises(KvorumError):
            await kv.put("nobody", "leads", timeout=3.0)
        assert not any([await _is_leader(cluster, node) for node in (witness, *others[:2])])

        others[2].start()
        found = await kv.get_many(list(written))
        assert {key: item and item.value for key, item in found.items()} == written


async def _is_leader(cluster: Cluster, node: NodeProcess) -> bool:
    status = await cluster.status(node)
    return status is not None and "leader" in {one.role for one in status.groups if one.group}
