"""Tests of coordinators that are cancelled or crash during a cross-partition transaction.

The transaction must be applied on all partitions or on none. Other clients must learn the outcome
within the transaction's timeout, and no lock may remain.
"""

import itertools
from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvorum import AsyncClient, KvorumError, LimitExceeded, UnknownOutcome
from kvorum._transactions.commit import Protocol
from kvorum._transactions.transactions import Transaction
from kvorum_server.config.options import Config
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.cancellation import cancel_everywhere
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_processes
from tests.simulator.scenarios.transaction_tracker import PROTOCOLS
from tests.simulator.world.scheduler import MILLISECOND, SECOND

pytestmark = pytest.mark.timeout(300)

STEP = MILLISECOND
KEYS = ("one", "two", "three", "four")
QUIET = Config(tick_ms=50, heartbeat_ticks=2, election_ticks_min=6, election_ticks_max=10)


async def write(kv: AsyncClient, number: int, protocol: Protocol) -> None:
    """Write `number` to all keys in one transaction."""
    async with kv.transaction(protocol=protocol, timeout=0.5) as transaction:
        for key in KEYS[:2]:
            await transaction.get(key)
        for key in KEYS:
            transaction.put(key, str(number))


async def read(kv: AsyncClient, keys: Sequence[str] = KEYS) -> int:
    """Return the newest number, and assert that it appears on all keys atomically."""
    items = [await kv.get(key, timeout=30.0) for key in (*keys, *keys)]
    numbers = [0 if item is None else int(item.value) for item in items]
    assert numbers == sorted(numbers), f"partially visible transaction: {numbers}"
    return numbers[-1]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_cancelled_transaction_is_atomic(protocol: Protocol) -> None:
    seen: list[int] = []

    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:
            numbers = itertools.count(1)

            async def check() -> None:
                seen.append(await read(other))

            await cancel_everywhere(lambda: write(kv, next(numbers), protocol), check)

    run_processes(program, nodes=3, partitions=3, replicas=3)
    assert seen == sorted(seen)
    assert len(seen) > 10


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_crashed_coordinator_blocks_others_only_briefly(protocol: Protocol) -> None:
    """Kill a committing client after 1 ms, then 2 ms and so on, until one finishes in time.

    After each crash, another client must be able to read the keys.
    """
    seen: list[int] = []

    async def reader(process: Process) -> None:
        async with process.client() as kv:
            seen.append(await read(kv))

    with quiet_cluster(nodes=3, partitions=3, replicas=3) as setup:
        for number in itertools.count(1):

            async def commit(process: Process, number: int = number) -> None:
                async with process.client() as kv:
                    await write(kv, number, protocol)

            victim = setup.enter(commit)
            victim.start()
            setup.scheduler.run(until=setup.scheduler.now + number * STEP)
            if victim.has_ended:
                break
            victim.kill()
            setup.enter(reader).start()
            setup.finish()
    assert seen == sorted(seen)
    assert seen.count(0) > 5, "most coordinators should crash before the commit"
    assert len({*seen}) > 2, "some coordinators should crash after the commit, before its response"


@pytest.mark.parametrize(("protocol", "is_frozen"), [("2pc", True), ("3pc", False)])
@pytest.mark.rotated(after=1)
def test_coordinator_suspended_past_retention_gets_no_false_abort(
    protocol: Protocol, is_frozen: bool
) -> None:
    """A false abort would make the client apply the transaction twice."""
    counts = [0]
    possible_counts: list[set[int]] = []
    config = replace(QUIET, transaction_outcome_retention_ms=500)

    async def add_one(process: Process) -> None:
        async def add(transaction: Transaction) -> None:
            for key in KEYS[:2]:
                transaction.increment(key)

        async with process.client() as kv:
            try:
                await kv.run_transaction(add, protocol=protocol, timeout=0.5)
                possible_counts.append({counts[-1] + 1})
            except UnknownOutcome:
                possible_counts.append({counts[-1], counts[-1] + 1})
            except KvorumError:
                possible_counts.append({counts[-1]})

    async def reader(process: Process) -> None:
        async with process.client() as kv:
            counts.append(await read(kv, KEYS[:2]))

    with quiet_cluster(nodes=3, partitions=3, replicas=3, config=config) as setup:
        is_over = False
        for number in itertools.count(1):
            process = setup.enter(add_one)
            process.start()
            setup.scheduler.run(until=setup.scheduler.now + number * STEP)
            is_over = process.has_ended
            process.suspend(is_frozen=is_frozen)
            setup.scheduler.run(until=setup.scheduler.now + 5 * SECOND)
            process.resume()
            setup.finish()
            setup.enter(reader).start()
            setup.finish()
            if is_over:
                break
    for count_after, possible in zip(counts[1:], possible_counts, strict=True):
        assert count_after in possible, (counts, possible_counts)
    assert any(len(possible) > 1 for possible in possible_counts), (
        "no coordinator had an unknown outcome"
    )


def test_crashed_transaction_with_excessive_timeout_is_not_awaited() -> None:
    """A client crashes while committing with a timeout above ``transaction_ms_max``.

    The cluster must abort the transaction when it first checks its status, instead of keeping the
    keys locked for the whole timeout.
    """
    waits: list[float] = []
    config = replace(QUIET, transaction_ms_max=2000)

    async def commit(process: Process) -> None:
        async with process.client() as kv:
            with pytest.raises(LimitExceeded, match="transaction_ms_max"):  # noqa: PT012
                async with kv.transaction(timeout=600.0) as transaction:
                    for key in KEYS:
                        transaction.put(key, "mine")

    async def wait(process: Process) -> None:
        async with process.client() as kv:
            began = process.loop.time()
            for key in KEYS:
                await kv.put(key, "free", timeout=60.0)
            waits.append(process.loop.time() - began)

    with quiet_cluster(nodes=3, partitions=3, replicas=3, config=config) as setup:
        for number in itertools.count(1):
            victim = setup.enter(commit)
            victim.start()
            setup.scheduler.run(until=setup.scheduler.now + number * STEP)
            if victim.has_ended:
                break
            victim.kill()
            setup.enter(wait).start()
            setup.finish()
    assert 0.5 < max(waits) < 2, (
        "some readers should query the status, and none should wait for the timeout"
    )


def test_transaction_reading_compacted_revision_is_retried() -> None:
    attempts: list[int] = []

    async def program(process: Process) -> None:
        async with process.client() as kv:
            (group,) = {(await kv.partition_of(key)).group for key in ("{k}/one", "{k}/two")}

            async def read_both(transaction: Transaction) -> None:
                await transaction.get("{k}/one")
                attempts.append(len(attempts))
                if len(attempts) < 3:
                    done = await kv.put("{k}/other", "later")
                    await kv.compact(done.revision, group=group)
                if len(attempts) == 1:
                    await transaction.get("{k}/two")
                else:
                    assert [item async for item in transaction.scan(prefix="{k}/t")] == []

            await kv.run_transaction(read_both)

    run_processes(program, partitions=3)
    assert len(attempts) == 3
