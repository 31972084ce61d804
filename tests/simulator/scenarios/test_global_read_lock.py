"""Tests of the global read lock on a simulated, fault-free cluster with several partitions."""

import asyncio
from collections.abc import Sequence

import pytest

from kvorum import AsyncClient, Locked, TransactionAborted
from kvorum._io.transaction_ids import new_identity
from kvorum._transactions.global_read_lock import global_read_lock
from kvorum._transactions.round import send_round
from kvorum_proto.command_pb2 import (
    ABORTED,
    Decide,
    Operation,
    Prepare,
    Put,
    Submission,
    TransactionId,
    TransactionPart,
)
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import run_processes

KEYS = [f"key {number}" for number in range(8)]


async def groups_of(kv: AsyncClient) -> Sequence[int]:
    return (await kv._caller.table("test", None)).groups


def test_writers_wait_and_readers_do_not() -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=5.0) as kv:
            await kv.put_many(dict.fromkeys(KEYS, "before"))
            async with global_read_lock(kv._caller, await groups_of(kv), 5.0):
                writing = asyncio.create_task(kv.put_many(dict.fromkeys(KEYS, "after")))
                await asyncio.sleep(0.05)
                assert {item.value async for item in kv.scan()} == {b"before"}
                assert not writing.done()
            await writing
            assert {item.value async for item in kv.scan()} == {b"after"}

    run_processes(program, partitions=3)


def test_global_read_lock_held_too_long_aborts() -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=5.0) as kv:
            groups = await groups_of(kv)

            async def hold_lock() -> None:
                async with global_read_lock(kv._caller, groups, 5.0):
                    await kv.put("key", "written after the lock expired")

            with pytest.raises(TransactionAborted):
                await hold_lock()
            assert await kv.get("key") is not None

    run_processes(program, partitions=3)


def test_round_ends_when_a_partition_rejects() -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=5.0) as kv:
            first, second, _ = await groups_of(kv)
            keys = {kv._caller.dispatcher.table.group_of(key.encode()): key for key in KEYS}  # type: ignore[union-attr]
            log_time = await kv._caller.log_time(first, None)
            part = TransactionPart(writes=[Operation(put=Put(key=keys[second].encode()))])

            def prepare(name: bytes) -> Submission:
                identity = TransactionId(number=name * 16, primary=first, not_after=log_time + 900)
                return Submission(prepare=Prepare(transaction=identity, part=part))

            responses = await send_round(kv._caller, {second: prepare(b"a")}, 5.0)
            assert list(responses) == [second]
            responses = await send_round(kv._caller, {second: prepare(b"b")}, 5.0)
            assert isinstance(responses[second], Locked)
            abort = Decide(transaction=prepare(b"a").prepare.transaction, participants=[second])
            assert await send_round(kv._caller, {first: Submission(decide=abort)}, 5.0) == {
                first: ABORTED
            }
            await kv.put(keys[second], "free again")

    run_processes(program, partitions=3)


def test_pause_longer_than_cluster_age_leaves_no_transaction_time() -> None:
    async def late_writer(process: Process) -> None:
        async with process.client(timeout=5.0) as kv:
            group, *_ = await groups_of(kv)
            before = await kv._caller.log_time(group, None)
            identity = await new_identity(kv._caller, group, process.loop.time() - 3600.0)
            assert before <= identity.not_after <= await kv._caller.log_time(group, None)

    run_processes(late_writer, partitions=3)
