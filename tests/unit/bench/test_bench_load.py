"""Tests for the benchmark load generator and its measurements, using an in-memory store."""

import asyncio
import os
from array import array

import pytest

from bench import h2load
from bench.grpc_endpoint import put_request
from bench.load import (
    VALUE_BYTES,
    Costs,
    Job,
    Measurement,
    Mismatch,
    key_of,
    measurement_of,
    run,
)
from kvorum_cli.commands.closed_loop import Samples
from kvorum_proto.store_pb2 import PutRequest

KEYS = 20


class Items:
    """A benchmark connection backed by a dictionary."""

    counted_errors: tuple[type[Exception], ...] = (Mismatch,)

    def __init__(self) -> None:
        self.items: dict[bytes, bytes] = {}

    async def put(self, key: bytes, value: bytes, /) -> object:
        self.items[key] = value
        return await asyncio.sleep(0, key)

    async def get(self, key: bytes, /) -> object:
        return await asyncio.sleep(0, self.items[key])

    async def increment(self, key: bytes, /) -> object:
        return await self.put(key, b"%d" % (int(self.items[key]) + 1))

    async def replace(self, key: bytes, old: bytes, new: bytes, /) -> object:
        if self.items[key] != old:
            raise Mismatch(key)
        return await self.put(key, new)

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        self.items |= items
        return await asyncio.sleep(0, items)

    async def close(self) -> None:
        self.items.clear()


async def measured(operation: str) -> tuple[Measurement, dict[bytes, bytes]]:
    """Fill the store, run a short load, and return the measurement and the stored items."""
    connection = Items()

    await run(connection, Job(operation="fill", keys=KEYS))
    job = Job(
        operation=operation,
        in_flight=4,
        seconds=0.02,
        warm_up_seconds=0.01,
        keys=KEYS,
        servers=(os.getpid(),),
    )
    return await run(connection, job), connection.items


@pytest.mark.parametrize("operation", ["put", "get", "mixed", "increment", "cas"])
async def test_every_operation_runs_without_a_failure(operation: str) -> None:
    measurement, _ = await measured(operation)
    assert measurement.operations > 0
    assert measurement.failures == 0
    assert measurement.per_second > 0


async def test_increment_load_does_not_modify_filled_keys() -> None:
    measurement, items = await measured("increment")
    numbers = [int(value) for value in items.values() if len(value) != VALUE_BYTES]
    assert len(items) - len(numbers) == KEYS
    assert sum(numbers) >= measurement.operations


async def test_cas_load_uses_one_key_per_concurrent_call() -> None:
    _, items = await measured("cas")
    assert len(items) == KEYS + 4


def test_costs_are_reported_per_operation() -> None:
    samples = Samples(
        began_ns=array("q", [0, 1_000_000]), ended_ns=array("q", [2_000_000, 4_000_000])
    )
    before, after = Costs(10.0, 1.0, 3.0, 5_000), Costs(10.5, 1.2, 3.1, 6_000)
    measurement = measurement_of(samples, after - before)
    assert measurement.per_second == 4
    assert (measurement.servers_cpu_us, measurement.client_cpu_us) == (100_000, 50_000)
    assert measurement.written_bytes == 500
    assert measurement.longest_gaps_ns == ((2_000_000, 4_000_000),)


def test_encoded_grpc_put_is_a_valid_request() -> None:
    expected = PutRequest(key=key_of(7), value=bytes(VALUE_BYTES))
    assert PutRequest.FromString(put_request(7)) == expected


def test_h2load_log_is_sorted_by_end_time() -> None:
    samples = h2load.samples_of(["20\t200\t1\n", "10\t200\t30\n", "15\t-1\t4\n"])
    assert samples.began_ns == array("q", [20_000, 10_000])
    assert samples.ended_ns == array("q", [21_000, 40_000])
    assert samples.failures.total() == 1
