"""Tests for the benchmark load generator and its measurements, using an in-memory store."""

import asyncio
import os
from array import array

import pytest

from bench.load import Costs, Job, Measurement, measurement_of, run
from kvorum_cli.commands.closed_loop import Samples

KEYS = 20


class Items:
    """A benchmark connection backed by a dictionary."""

    counted_errors: tuple[type[Exception], ...] = ()

    def __init__(self) -> None:
        self.items: dict[bytes, bytes] = {}

    async def put(self, key: bytes, value: bytes, /) -> object:
        self.items[key] = value
        return await asyncio.sleep(0, key)

    async def get(self, key: bytes, /) -> object:
        return await asyncio.sleep(0, self.items[key])

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        self.items |= items
        return await asyncio.sleep(0, items)

    async def close(self) -> None:
        self.items.clear()


async def measured(operation: str) -> Measurement:
    """Fill the store, run a short load, and return the measurement."""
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
    return await run(connection, job)


@pytest.mark.parametrize("operation", ["put", "get"])
async def test_every_operation_runs_without_a_failure(operation: str) -> None:
    measurement = await measured(operation)
    assert measurement.operations > 0
    assert measurement.failures == 0
    assert measurement.per_second > 0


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
