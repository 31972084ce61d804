"""Tests of early locks, which let read-only transactions finish under constant writes.

After several conflicts, the client locks the keys before it reads them again, instead of only
validating them at commit. These locks are called *early locks*.
"""

import asyncio

import pytest

from kvorum import Conflict
from kvorum._transactions.early_locks import early_locks, unvalidated_part
from kvorum._transactions.methods import READ_FAILURES_MAX
from kvorum._transactions.transactions import Transaction
from kvorum_proto.command_pb2 import KeyRead, RangeRead, TransactionPart
from tests.kit.frozen_error import FrozenError
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.contention import KEYS, write_until
from tests.simulator.scenarios.process_cluster import run_processes

WRITERS = 4


def test_read_only_transaction_under_constant_writes_commits() -> None:
    attempts = 0

    async def program(process: Process) -> None:
        nonlocal attempts
        async with process.client(timeout=30.0) as kv:
            over = asyncio.Event()
            await kv.put_many(dict.fromkeys(KEYS, "0"))
            writers = [asyncio.create_task(write_until(over, kv)) for _ in range(WRITERS)]

            async def read(transaction: Transaction) -> None:
                nonlocal attempts
                attempts += 1
                for key in KEYS:
                    await transaction.get(key)

            with pytest.raises(Conflict):
                async with kv.transaction() as transaction:
                    await read(transaction)
            attempts = 0
            await kv.run_transaction(read)
            before = process.loop.time()
            over.set()
            await asyncio.gather(*writers)
            assert process.loop.time() - before < 0.1, (
                "the writers were blocked by unnecessary locks"
            )

    run_processes(program, nodes=3, partitions=3, replicas=3)
    assert READ_FAILURES_MAX < attempts <= READ_FAILURES_MAX + 3


def test_writing_transaction_is_not_blocked_by_its_early_locks() -> None:
    async def change(process: Process) -> None:
        async with process.client(timeout=30.0) as kv:
            attempts = 0

            async def read_and_write(transaction: Transaction) -> None:
                nonlocal attempts
                attempts += 1
                for key in KEYS:
                    await transaction.get(key)
                if attempts <= READ_FAILURES_MAX:
                    await kv.put_many(dict.fromkeys(KEYS, str(attempts)))
                else:
                    transaction.put(KEYS[0], "mine")

            before = process.loop.time()
            await kv.run_transaction(read_and_write)
            assert process.loop.time() - before < 0.3
            assert attempts == READ_FAILURES_MAX + 1
            item = await kv.get(KEYS[0])
            assert item is not None
            assert item.value == b"mine"

    run_processes(change, nodes=3, partitions=3, replicas=3)


def test_writers_wait_for_early_locks() -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=5.0) as kv:
            table = await kv._caller.table("test", None)
            group = table.group_of(b"a")
            part = TransactionPart(reads=[KeyRead(key=b"a")])
            async with early_locks(kv._caller, {group: part}, 5.0) as release:
                writing = asyncio.create_task(kv.put("a", "1"))
                await asyncio.sleep(0.05)
                assert not writing.done()
                release()
                await writing

    run_processes(program, partitions=3)


def test_early_locks_accept_any_revision() -> None:
    part = TransactionPart(
        reads=[KeyRead(key=b"a", mod_revision=7), KeyRead(key=b"b")],
        scans=[RangeRead(key=b"c", range_end=b"d", revision=9, count=3)],
    )
    found = [(scan.key, scan.range_end, scan.count) for scan in unvalidated_part(part).scans]
    assert found == [(b"a", b"a\x00", 1), (b"b", b"b\x00", 0), (b"c", b"d", 3)]
    assert not unvalidated_part(part).reads


def test_early_locks_keep_a_frozen_exception() -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=30.0) as kv:
            attempts = 0

            async def read(transaction: Transaction) -> None:
                nonlocal attempts
                attempts += 1
                for key in KEYS:
                    await transaction.get(key)
                if attempts > READ_FAILURES_MAX:
                    raise FrozenError
                await kv.put_many(dict.fromkeys(KEYS, str(attempts)))

            with pytest.raises(FrozenError):
                await kv.run_transaction(read)

    run_processes(program, nodes=3, partitions=3, replicas=3)
