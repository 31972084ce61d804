"""Overloaded or briefly paused nodes cause no elections, and light clients are still served.

These tests do not measure speed. They assert only that terms stay the same and that operations
succeed, however slow the machine is.
"""

import asyncio
import contextlib
import signal
from pathlib import Path

import grpc.aio
import pytest

from kvorum import AsyncClient, KvorumError
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello, Proposal, ServerFrame
from tests.integration.support.leaders import PATIENT
from tests.kit.cluster import Cluster, NodeProcess, eventually, running_cluster
from tests.unit.server.multigroup.manager_setup import encoded, put

pytestmark = pytest.mark.timeout(120)


FLOODS = 3
IN_FLIGHT = 300
LARGE = b"v" * 8192


async def terms(cluster: Cluster) -> dict[int, int]:
    """Return the highest term that any node reports for each group."""
    found: dict[int, int] = {}
    for node in cluster.nodes:
        status = await cluster.status(node)
        for group in () if status is None else status.groups:
            found[group.group] = max(found.get(group.group, 0), group.term)
    return found


async def settled(cluster: Cluster) -> dict[int, int]:
    """Wait until every group has a leader, and return the terms."""
    for group in (0, 1):
        await cluster.leader(group)
    return await terms(cluster)


async def flood(kv: AsyncClient, number: int, stop: asyncio.Event) -> None:
    """Overload the node with concurrent large puts and counts of all keys, until `stop` is set."""

    async def forever(worker: int) -> None:
        while not stop.is_set():
            with contextlib.suppress(KvorumError):
                if worker % 10 == 0:
                    await kv.count()
                else:
                    await kv.put(b"flood/%d/%d" % (number, worker), LARGE)

    await asyncio.gather(*(forever(worker) for worker in range(IN_FLIGHT)))


async def test_overload_causes_no_election_and_starves_no_client(tmp_path: Path) -> None:
    limits = ["--pending-commands-max", "512", "--apply-commands-max", "512", *PATIENT]

    async with running_cluster(tmp_path, options=limits) as cluster:
        async with cluster.client() as kv:
            await kv.put_many({b"row/%05d" % n: b"v" for n in range(5_000)})
        before = await settled(cluster)
        stop = asyncio.Event()
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(cluster.client()) for _ in range(FLOODS)]
            floods = [
                asyncio.create_task(flood(kv, number, stop)) for number, kv in enumerate(clients)
            ]
            async with cluster.client() as quiet:
                for number in range(15):
                    key = b"quiet/%d" % number
                    await quiet.put(key, b"%d" % number)
                    item = await quiet.get(key)
                    assert item is not None
                    assert item.value == b"%d" % number
            stop.set()
            await asyncio.gather(*floods)
        assert await settled(cluster) == before


async def _stopped(node: NodeProcess, seconds: float) -> None:
    node.signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    node.signal(signal.SIGCONT)


async def _assert_writes_succeed(cluster: Cluster, count: int) -> None:
    async with cluster.client() as kv:
        for number in range(count):
            await kv.put(b"k", b"%d" % number)


async def test_paused_follower_causes_no_election(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, options=PATIENT) as cluster:
        before = await settled(cluster)
        leaders = [await cluster.leader(group) for group in (0, 1)]
        follower = next(node for node in cluster.nodes if node not in leaders)
        await asyncio.gather(_stopped(follower, 4.0), _assert_writes_succeed(cluster, 100))
        index = await cluster.applied(leaders[1])

        async def caught_up() -> bool:
            return await cluster.applied(follower) >= index

        await eventually(caught_up, "the follower has caught up")
        assert "stood still" in follower.log
        assert await settled(cluster) == before


async def test_leader_paused_below_the_election_timeout_stays_leader(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path, options=PATIENT) as cluster:
        before = await settled(cluster)
        leader = await cluster.leader()
        await asyncio.gather(_stopped(leader, 0.3), _assert_writes_succeed(cluster, 50))
        assert await settled(cluster) == before


async def test_half_closed_stream_receives_all_replies(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        address = cluster.nodes[0].address
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream("/kvorum.v1.KV/Session", None, None)(None)
            hello = ClientFrame(hello=ClientHello(wire_version=1))
            await call.write(hello.SerializeToString())
            for number in range(1, 101):
                proposal = Proposal(group=1, ids=[number], commands=encoded(put(b"k")))
                await call.write(ClientFrame(proposals=[proposal]).SerializeToString())
            await call.done_writing()
            answered: list[int] = []
            async for data in call:
                for replies in ServerFrame.FromString(data).replies:
                    answered += replies.ids
                    results = [one.WhichOneof("result") for one in replies.results]
                    assert set(results) == {"put"}
            assert answered == list(range(1, 101))
            assert await call.code() is grpc.StatusCode.OK
