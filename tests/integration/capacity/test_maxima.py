"""A cluster works with every cluster limit at its maximum, and its steps stay short.

The length of a step is measured in keys, so the speed of the machine does not matter.
"""

import io
from collections import Counter

import grpc.aio
import pytest

from kvorum import AsyncClient, DeleteRange, Put
from kvorum_proto.command_pb2 import Operation, Range, TxnResult
from kvorum_proto.store_pb2 import PutRequest, TxnRequest
from kvorum_server.cluster_limits import (
    MAXIMA,
    STEP_ITEMS_MAX,
    STEP_KEYS_MAX,
    node_problem,
    raise_problem,
)
from kvorum_server.config.options import Config
from tests.kit.cluster import running_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SHARING_A_MESSAGE = "scan_page_bytes_max", "scan_page_keys_max", "session_bytes_max"
KEYS = STEP_KEYS_MAX + 200
TWO_STEPS = [STEP_KEYS_MAX, KEYS - STEP_KEYS_MAX]
OPTIONS = ["--transaction-operations-max", str(KEYS), "--tick-ms", "100"]
"""Long ticks prevent elections on a busy machine."""


def highest(first: str) -> dict[str, int]:
    """Return the highest accepted limits. Of those that constrain each other, `first` wins."""
    limits: dict[str, int] = {}
    for name in sorted(MAXIMA, key=lambda name: name != first):
        low, high = getattr(Config(), name), MAXIMA[name][0]
        while low < high:
            tried = limits | {name: (middle := (low + high + 1) // 2)}
            is_rejected = raise_problem(Config(), tried) or node_problem(Config(), tried)
            low, high = (low, middle - 1) if is_rejected else (middle, high)
        limits[name] = low
    return limits


async def fill(kv: AsyncClient, prefix: str, **options: float) -> int:
    """Write `KEYS` keys in one revision, and return it."""
    puts = [Put(f"{prefix}{number}", "", **options) for number in range(KEYS)]
    return (await kv.txn(then=puts)).revision


async def deletes_by_revision(kv: AsyncClient, prefix: str, after: int) -> list[int]:
    """Wait until `KEYS` keys are deleted, and return the number in each revision."""
    counts: Counter[int] = Counter()
    async with kv.watch(prefix=prefix, from_revision=after + 1) as watch:
        async for event in watch:
            counts[event.revision] += 1
            if counts.total() == KEYS:
                break
    return list(counts.values())


async def use_every_limit(kv: AsyncClient, address: str) -> None:
    """Use sessions, request ids, leases, transactions, scans and a backup."""

    async def rewrite(transaction):
        for key in "abcd":
            await transaction.get(key)
            transaction.put(key, "")

    async with kv.lock("lock", ttl=600):
        await kv.run_transaction(rewrite)
    async with grpc.aio.insecure_channel(address) as channel:
        request = PutRequest(key=b"once", request_id=b"once").SerializeToString()
        await channel.unary_unary("/kvorum.v1.Store/Put")(request, wait_for_ready=True)
    assert (await kv.get("once")).version == 1
    await kv.put_many({f"large/{number}": bytes(1 << 20) for number in range(8)})
    assert len([item async for item in kv.scan(prefix="large/")]) == 8
    await kv.backup(io.BytesIO())


async def test_raised_limits_keep_steps_short(tmp_path):
    async with (
        running_cluster(tmp_path, options=OPTIONS) as cluster,
        cluster.client(timeout=120) as kv,
    ):
        await kv.raise_limits(highest("scan_page_keys_max"))
        revision = await fill(kv, "ttl/", ttl=1)
        assert await deletes_by_revision(kv, "ttl/", revision) == TWO_STEPS
        revision = await fill(kv, "range/")
        await kv.delete_range(prefix="range/")
        assert await deletes_by_revision(kv, "range/", revision) == TWO_STEPS

        lease = await kv.grant_lease(600)
        revision = await fill(kv, "lease/", lease=lease)
        await kv.revoke_lease(lease)
        assert await deletes_by_revision(kv, "lease/", revision) == [KEYS]

        for number in range(STEP_ITEMS_MAX // KEYS + 1):
            revision = await fill(kv, f"page/{number}/")
        # The library would fetch the rest of the scan.
        scan = Operation(range=Range(key=b"page/", range_end=b"page0", keys_only=True))
        request = TxnRequest(success=[scan]).SerializeToString()
        async with grpc.aio.insecure_channel(cluster.nodes[0].address) as channel:
            response = await channel.unary_unary("/kvorum.v1.Store/Txn")(request)
        page = TxnResult.FromString(response).results[0].range
        assert (len(page.items), bool(page.next_key)) == (STEP_ITEMS_MAX, True)
        (deleted,) = (await kv.txn(then=[DeleteRange(prefix="page/0/", previous=True)])).results
        assert len(deleted.previous) == KEYS
        assert await deletes_by_revision(kv, "page/0/", revision) == [KEYS]


@pytest.mark.parametrize("first", SHARING_A_MESSAGE)
@pytest.mark.rotated(after=1)
async def test_cluster_with_the_highest_limits_works_and_restarts(tmp_path, first):
    limits = highest(first)
    assert {name for name in MAXIMA if limits[name] < MAXIMA[name][0]} <= set(SHARING_A_MESSAGE)
    async with running_cluster(tmp_path, 1, options=["--partitions", "2"]) as cluster:
        async with cluster.client(timeout=120) as kv:
            await kv.raise_limits(limits)
            await use_every_limit(kv, cluster.endpoints)
        cluster.end()
        cluster.start()
        async with cluster.client(timeout=120) as kv:
            await use_every_limit(kv, cluster.endpoints)
