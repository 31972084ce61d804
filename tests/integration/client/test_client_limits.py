"""Client-side validation of oversized requests, too many calls and invalid numbers.

A rejection has a specific error type, happens before anything is sent, and does not affect other
calls. This matters because a node closes a stream that carries an oversized frame, which fails all
calls pending on that stream.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum import (
    AsyncClient,
    Busy,
    Client,
    DeadlineExceeded,
    InvalidRequest,
    Item,
    LimitExceeded,
    Locked,
    Operation,
    Put,
    PutResult,
    Txn,
)
from kvorum._core import pending
from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, Cluster

MIB = 1 << 20
KEY = "k" * (9 * MIB)
VALUE = b"v" * MIB

Call = Callable[[AsyncClient], Awaitable[object]]


async def transaction(kv: AsyncClient) -> None:
    """Write nine 1 MiB values in one transaction."""
    async with kv.transaction() as t:
        for number in range(9):
            t.put(f"large/{number}", VALUE)


async def scan(kv: AsyncClient, start: str = KEY, revision: int = 0) -> Item:
    """Return the first item of a scan."""
    return await anext(kv.scan(start=start, revision=revision))


async def watch(kv: AsyncClient) -> None:
    """Watch from an explicit revision, so that no other request is sent first."""
    async with kv.watch(KEY, from_revision=2) as changes:
        await anext(aiter(changes))


TOO_LARGE: dict[str, Call] = {
    "transaction": transaction,
    "txn": lambda kv: kv.txn(then=[Put(f"large/{number}", VALUE) for number in range(9)]),
    "put": lambda kv: kv.put("large", 9 * VALUE),
    "put_many": lambda kv: kv.put_many({"large": 9 * VALUE}),
    "get": lambda kv: kv.get(KEY),
    "get_many": lambda kv: kv.get_many([KEY]),
    "count": lambda kv: kv.count(prefix=KEY),
    "scan": scan,
    "delete_range": lambda kv: kv.delete_range(prefix=KEY),
    "compare_and_set": lambda kv: kv.compare_and_set("large", 9 * VALUE, expected=None),
    "watch": watch,
    "add_member": lambda kv: kv.add_member(KEY, UNREACHABLE),
    "transfer_leadership": lambda kv: kv.transfer_leadership(1, KEY),
}


@pytest.mark.parametrize("call", TOO_LARGE.values(), ids=TOO_LARGE)
async def test_oversized_request_is_rejected_without_affecting_other_calls(
    kv: AsyncClient, call: Call
) -> None:
    before = await kv.put("small", "1")
    refused, *others = await asyncio.gather(
        call(kv), *(kv.get("small") for _ in range(10)), return_exceptions=True
    )
    assert type(refused) is LimitExceeded
    assert "bytes" in str(refused)
    assert others == [Item(b"small", b"1", before.revision, before.revision, 1)] * 10
    assert await kv.count(prefix="large") == 0
    await kv.delete("small")


async def test_deeply_nested_txn_is_rejected_without_affecting_other_calls(
    kv: AsyncClient,
) -> None:
    await kv.put("small", "1")
    for depth, message in ((32, "deep"), (5000, "deep")):
        operation: Operation = Put("deep", "1")
        for _ in range(depth):
            operation = Txn(then=[operation])
        refused, put = await asyncio.gather(
            kv.txn(then=[operation]), kv.put("small", "2"), return_exceptions=True
        )
        assert type(refused) is LimitExceeded
        assert message in str(refused)
        assert type(put) is PutResult


async def test_txn_at_the_default_limits_is_applied(kv: AsyncClient) -> None:
    value = b"v" * (3 * MIB // 2)
    operation: Operation = Put("deepest", value)
    for _ in range(31):
        operation = Txn(then=[operation])
    await kv.txn(then=[operation])
    assert (await kv.get("deepest")).value == value
    puts = [Put(f"wide/{number}", "1") for number in range(128)]
    await kv.txn(when=[kv.version("deepest") == 1] * 128, then=puts, otherwise=puts)
    assert await kv.count(prefix="wide/") == 128


async def test_txn_operation_limit_error_suggests_a_transaction(
    kv: AsyncClient,
) -> None:
    puts = [Put(f"many/{number}", "1") for number in range(600)]
    with pytest.raises(LimitExceeded, match=r"max \(128\); .* use kv\.transaction\(\)"):
        await kv.txn(then=puts)
    async with kv.transaction() as t:
        for put in puts:
            t.put(put.key, put.value)
    assert await kv.count(prefix="many/") == 600


def test_blocking_client_enforces_the_same_limits(cluster: Cluster) -> None:
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        with pytest.raises(LimitExceeded, match="9437184 bytes; the request size limit is"):
            kv.get(KEY)
        with pytest.raises(LimitExceeded, match="bytes in one partition"):
            kv.run_transaction(lambda t: [t.put(f"large/{one}", VALUE) for one in range(9)])
        with pytest.raises(InvalidRequest, match="timeout is nan; it must be a number"):
            kv.get("small", timeout=float("nan"))


async def test_calls_beyond_the_pending_limit_raise_busy(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "PENDING_CALLS_MAX", 1_000)

    async with cluster.client() as kv:
        await kv.put("small", "1")
        puts = (kv.put(f"flood/{number}", "1") for number in range(3_000))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert [type(result) for result in results] == [PutResult] * 1_000 + [Busy] * 2_000
        assert await kv.count(prefix="flood/") == 1_000


async def test_bulk_methods_accept_more_keys_than_the_pending_limit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "PENDING_CALLS_MAX", 100)
    monkeypatch.setattr("kvorum._io.caller.STEP_CALLS_MAX", 100)
    monkeypatch.setattr("kvorum._recipes.queues.adding.ADDED_JOBS_MAX", 100)
    items = {f"step/{number:03}".encode(): b"%d" % number for number in range(250)}

    async with cluster.client() as kv:
        assert list(await kv.put_many(items)) == list(items)
        found = await kv.get_many(items)
        assert {key: item and item.value for key, item in found.items()} == items
        jobs = await kv.queue("steps").put_many(items.values())
        assert len(jobs) == 250
        assert jobs == sorted(jobs)


NAN = float("nan")

INVALID_NUMBER_CALLS: dict[str, Call] = {
    "revision": lambda kv: kv.get("a", revision=1 << 63),
    "negative revision": lambda kv: kv.get("a", revision=-1),
    "revision of a scan": lambda kv: scan(kv, "a", 1 << 63),
    "revision of a watch": lambda kv: kv.watch("a", from_revision=1 << 63).__aenter__(),
    "revision to compact": lambda kv: kv.compact(1 << 63),
    "feature level": lambda kv: kv.raise_level(1 << 32),
    "timeout of a put": lambda kv: kv.put("a", "1", timeout=NAN),
    "timeout": lambda kv: kv.get("a", timeout=NAN),
    "timeout of an update": lambda kv: kv.update("a", lambda _: b"1", timeout=NAN),
    "timeout of a lock": lambda kv: kv.lock("a", timeout=NAN).__aenter__(),
    "timeout of a transaction": lambda kv: kv.transaction(timeout=NAN).__aenter__(),
    "timeout of a status": lambda kv: kv.cluster_status(timeout=NAN),
}


@pytest.mark.parametrize("call", INVALID_NUMBER_CALLS.values(), ids=INVALID_NUMBER_CALLS)
async def test_invalid_numbers_are_rejected(kv: AsyncClient, call: Call) -> None:
    with pytest.raises(InvalidRequest, match="it must"):
        await call(kv)


@pytest.mark.parametrize("timeout", [0, -0.001])
async def test_zero_or_negative_timeout_is_an_ordinary_timeout(
    cluster: Cluster, timeout: float
) -> None:
    """Programs pass ``timeout=deadline - now``."""
    async with cluster.client() as kv:
        async with kv.lock("held"):
            with pytest.raises(Locked):
                await kv.lock("held", timeout=timeout).__aenter__()
        with pytest.raises(DeadlineExceeded):
            await kv.queue("empty").take(timeout=timeout).__aenter__()
