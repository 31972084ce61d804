"""Cross-partition transactions on a real cluster: isolation, atomicity and cleanup."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import (
    AsyncClient,
    Client,
    Conflict,
    InvalidRequest,
    KvorumError,
    Locked,
    OutOfBounds,
    Transaction,
)
from kvorum._transactions.methods import Outcome
from kvorum_cli.exits import Exit
from tests.integration.support.crashing_client import CRASH_BEFORE_DECISION_SCRIPT
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Program,
    eventually,
    reusable_cluster,
)
from tests.kit.shell import Shell

ACCOUNTS = [f"account/{number}" for number in range(8)]
CLIENTS = 4
TRANSFERS = 15


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three nodes with four partitions."""
    directory = tmp_path_factory.mktemp("transactions")
    with reusable_cluster(directory, options=["--partitions", "4"]) as cluster:
        yield cluster


@pytest.fixture
def cluster(module_cluster: Cluster) -> Cluster:
    """Return the module's cluster with all data deleted."""
    return module_cluster.emptied()


async def write_all(kv: AsyncClient, value: str) -> str:
    """Write `value` to every account in one transaction, and return the transaction ID."""
    async with kv.transaction() as t:
        for key in ACCOUNTS:
            t.put(key, value)
    return t.id


async def read_all(kv: AsyncClient) -> list[bytes]:
    """Return a consistent snapshot of all account values."""

    async def read(t: Transaction) -> list[bytes]:
        return [item.value async for item in t.scan(prefix="account/")]

    return await kv.run_transaction(read)


async def total(kv: AsyncClient) -> int:
    """Return the sum of all balances."""
    return sum(map(int, await read_all(kv)))


async def test_concurrent_transfers_preserve_the_total(cluster: Cluster, kv: AsyncClient) -> None:
    await kv.put_many(dict.fromkeys(ACCOUNTS, "100"))

    async def transfer(own: AsyncClient, source: str, target: str) -> None:
        async def move(t: Transaction) -> None:
            source_item, target_item = await t.get(source), await t.get(target)
            assert source_item is not None
            assert target_item is not None
            t.put(source, str(int(source_item.value) - 1))
            t.put(target, str(int(target_item.value) + 1))

        await own.run_transaction(move)

    async def customer(number: int) -> None:
        async with cluster.client() as own:
            for step in range(TRANSFERS):
                source, target = (
                    ACCOUNTS[(number + n) % len(ACCOUNTS)] for n in (step, 2 * step + 1)
                )
                if source != target:
                    await transfer(own, source, target)

    transfers = asyncio.gather(*map(customer, range(CLIENTS)))
    while not transfers.done():
        assert await total(kv) == 100 * len(ACCOUNTS)
    await transfers
    assert await total(kv) == 100 * len(ACCOUNTS)


async def test_write_skew_is_prevented(kv: AsyncClient) -> None:
    """At least one doctor must stay on call."""
    await kv.put_many({"on call/ann": "yes", "on call/bob": "yes"})

    async def leave(name: str, other: str, both_have_read: asyncio.Barrier) -> None:
        async with kv.transaction() as t:
            is_covered = await t.get(f"on call/{other}") is not None
            await both_have_read.wait()
            if is_covered:
                t.delete(f"on call/{name}")

    barrier = asyncio.Barrier(2)
    outcomes = await asyncio.gather(
        leave("ann", "bob", barrier), leave("bob", "ann", barrier), return_exceptions=True
    )
    assert any(isinstance(outcome, (Conflict, Locked)) for outcome in outcomes)
    assert await kv.count(prefix="on call/") >= 1


async def test_phantom_write_causes_a_conflict(kv: AsyncClient) -> None:
    async def book() -> None:
        async with kv.transaction() as t:
            assert [item async for item in t.scan(prefix="room 7/")] == []
            await kv.put("room 7/monday", "another guest")
            t.put("bookings", "1")

    with pytest.raises(Conflict):
        await book()
    assert await kv.get("bookings") is None


async def test_read_only_transaction_with_an_inconsistent_snapshot_fails(kv: AsyncClient) -> None:
    await write_all(kv, "old")

    async def read() -> None:
        async with kv.transaction() as t:
            assert await t.get(ACCOUNTS[0])
            await write_all(kv, "new")
            values = {item.value async for item in t.scan(prefix="account/")}
            assert values == {b"old", b"new"}, "each group is read as of its first read"

    with pytest.raises((Conflict, Locked)):
        await read()


async def test_commit_becomes_visible_atomically(kv: AsyncClient) -> None:
    """Once a plain read has seen the new value, later reads see it in every partition."""

    async def write() -> None:
        for number in range(20):
            await write_all(kv, str(number))

    writing = asyncio.create_task(write())
    while not writing.done():
        seen = [await kv.get(key) for key in ACCOUNTS]
        numbers = [-1 if item is None else int(item.value) for item in seen]
        assert numbers == sorted(numbers), "later reads see no older transaction"
    await writing


async def test_increment_needs_no_read_and_enforces_bounds(kv: AsyncClient) -> None:
    await kv.put("account/0", "5")

    async def pay(amount: int) -> None:
        async with kv.transaction() as t:
            t.increment("account/0", by=-amount, minimum=0)
            t.increment("account/1", by=amount)

    await pay(3)
    with pytest.raises(OutOfBounds):
        await pay(3)
    items = await kv.get_many(["account/0", "account/1"])
    assert [item.value for item in items.values() if item is not None] == [b"2", b"3"]


async def test_exception_in_the_block_writes_nothing(kv: AsyncClient) -> None:
    t = kv.transaction()

    async def fail() -> None:
        async with t:
            t.put("a", "1")
            t.put("b", str(1 // 0))

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert await kv.count() == 0
    with pytest.raises(InvalidRequest, match="has ended"):
        t.put("a", "1")
    with pytest.raises(InvalidRequest, match="id"):
        assert t.id


async def test_cancelled_transaction_is_atomic(kv: AsyncClient) -> None:
    for delay in range(12):
        writing = asyncio.create_task(write_all(kv, str(delay)))
        for _ in range(delay * 3):
            await kv.get("something else")
        writing.cancel()
        await asyncio.wait([writing])
        values = await read_all(kv)
        assert (len(values), len(set(values))) in {(0, 0), (len(ACCOUNTS), 1)}


async def test_closing_client_releases_its_transaction_locks(
    cluster: Cluster, kv: AsyncClient
) -> None:
    """The transactions time out after 30 s, so a leftover lock would make a 15 s put fail."""
    for delay in range(6):
        async with cluster.client() as leaving:
            writing = asyncio.create_task(write_all(leaving, "never"))
            for _ in range(2 * delay):
                await leaving.get("something else")
            writing.cancel()
            await asyncio.wait([writing])
        for key in ACCOUNTS:
            await kv.put(key, "mine", timeout=15)
    assert set(await read_all(kv)) == {b"mine"}


async def test_transaction_of_a_crashed_client_is_aborted(
    cluster: Cluster, kv: AsyncClient
) -> None:
    with Program(cluster, CRASH_BEFORE_DECISION_SCRIPT) as program:
        identity = await program.line()
        program.kill()
    assert await kv.transaction_outcome(identity) == "pending"
    for key in ACCOUNTS:
        await kv.put(key, "mine")
    assert await kv.transaction_outcome(identity) == "aborted"
    assert {item.value async for item in kv.scan()} == {b"mine"}


async def test_outcome_can_be_queried_after_commit(kv: AsyncClient) -> None:
    expected: Outcome = "committed"
    assert await kv.transaction_outcome(await write_all(kv, "1")) == expected


async def test_cross_partition_transaction_requires_sessions(
    cluster: Cluster, kv: AsyncClient
) -> None:
    async with AsyncClient(cluster.endpoints, sessions=False) as sessionless:
        async with sessionless.transaction() as t:
            t.put("alone", "1")
        with pytest.raises(InvalidRequest, match="without sessions=False"):
            await write_all(sessionless, "1")
    assert {item.key async for item in kv.scan()} == {b"alone"}


def test_transactions_work_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.delete_range(everything=True)
        with kv.transaction() as t:
            t.put("a", "1")
            t.increment("b", by=2)
            assert [item.key for item in t.scan()] == [b"a", b"b"]
        kv.run_transaction(
            lambda t: t.put("c", b"" if (item := t.get("a")) is None else item.value)
        )
        assert {item.key: item.value for item in kv.scan()} == {b"a": b"1", b"b": b"2", b"c": b"1"}


async def test_locks_are_released_after_commit(kv: AsyncClient) -> None:
    await write_all(kv, "1")

    async def is_free() -> bool:
        try:
            for key in ACCOUNTS:
                await kv.put(key, "2", timeout=1)
        except KvorumError:
            return False
        return True

    await eventually(is_free, "every key can be written")
    assert {item.value async for item in kv.scan()} == {b"2"}


# --- The command line ---


SWAP = """
when
  value account/0 = 5
  absent account/7
then
  put account/1 moved
  delete account/0
  incr account/2 by 3
  scan prefix account/
  delete prefix account/1
else
  get account/0
"""


def test_a_txn_may_span_partitions(
    cluster: Cluster, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kvorum, file = Shell(cluster.endpoints, capsysbinary), tmp_path / "swap.txn"
    file.write_text(SWAP)
    kvorum("delete", "--prefix", "account/")
    kvorum("put", "account/0", "5")
    assert kvorum("txn", "--file", str(file)).splitlines() == [
        "then, as a transaction",
        "  put account/1",
        "  delete account/0",
        "  incr account/2: 3",
        "  scan prefix account/: 2",
        "    account/1\tmoved",
        "    account/2\t3",
        "  delete prefix account/1: 1 deleted",
    ]
    answer = kvorum.json("txn", "--file", str(file), code=Exit.CONFLICT)
    assert answer == {
        "succeeded": False, "revision": 0, "results": [{"operation": "get", "item": None}]
    }  # fmt: skip
    lease = int(kvorum("lease", "grant", "1h"))
    puts = f"then\n put account/0 1 ttl 1h\n put account/1 2 lease {lease}\n put account/2 3\n"
    file.write_text(puts)
    assert kvorum("txn", "--file", str(file)).splitlines()[0] == "then, as a transaction"
    leases = [kvorum.json("get", f"account/{number}")["lease"] for number in range(3)]
    assert leases[0] not in (0, lease)
    assert leases[1:] == [lease, 0]
    file.write_text(puts + " txn\n then\n put account/3 4\n end\n")
    assert "nested txn requires all keys to be in one partition" in kvorum(
        "txn", "--file", str(file), code=Exit.REFUSED
    )
    file.write_text("then\n" + "".join(f" put many/{one} {one}\n" for one in range(600)))
    assert kvorum("txn", "--file", str(file)).splitlines()[0] == "then, as a transaction"
    assert len(kvorum("scan", "--prefix", "many/").splitlines()) == 600


def test_cli_lists_shows_and_resolves_pending_transactions(
    cluster: Cluster, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kvorum = Shell(cluster.endpoints, capsysbinary)
    with Program(cluster, CRASH_BEFORE_DECISION_SCRIPT) as program:
        identity = asyncio.run(program.line())
        program.kill()
    assert "its client commits within" in kvorum("transactions", "list")
    assert kvorum("transactions", "show", identity[:8]).startswith(identity)
    assert kvorum("transactions", "resolve", identity[:8]).startswith("pending: its client commits")
    for key in ACCOUNTS:
        kvorum("--timeout", "30", "put", key, "mine")
    assert kvorum("transactions", "resolve", identity).startswith("aborted")
    assert "is not in progress" in kvorum("transactions", "show", identity, code=Exit.NOT_FOUND)


async def test_new_watch_sees_a_committed_transaction(kv: AsyncClient) -> None:
    """This must hold even for a partition that has not yet received the commit decision."""
    await write_all(kv, "first")
    async with kv.view(prefix="account/") as view:
        for number in range(30):
            value = str(number).encode()
            await write_all(kv, str(number))
            async with kv.watch(prefix="account/") as watch:
                present = {event.value async for event in watch.present()}
            assert present == {value}
            await write_all(kv, f"{number}, again")
            await view.wait_for()
            assert {item.value for item in view.values()} == {value + b", again"}
