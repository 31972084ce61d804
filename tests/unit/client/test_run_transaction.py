"""Tests for the timeout and the final error of ``run_transaction``."""

import asyncio

import pytest

from kvorum import AsyncClient, Conflict, DeadlineExceeded
from kvorum._transactions.transactions import Transaction
from tests.kit.cluster import UNREACHABLE


async def test_later_step_gets_remaining_timeout() -> None:
    left: list[float] = []

    async def read(t: Transaction) -> None:
        await asyncio.sleep(0.05)
        left.append(t._commit.timeout)

    async with AsyncClient(UNREACHABLE) as kv:
        await kv.run_transaction(read, timeout=1.0)
    assert 0.0 < left[0] <= 0.95


async def test_timeout_after_conflict_raises_conflict() -> None:
    attempts = 0

    async def miss_deadline(_: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            raise Conflict("others were faster", None)
        await asyncio.sleep(0.2)
        raise DeadlineExceeded("get was not answered")

    async with AsyncClient(UNREACHABLE) as kv:
        with pytest.raises(Conflict, match="others were faster") as refused:
            await kv.run_transaction(miss_deadline, timeout=0.2)
        assert isinstance(refused.value.__cause__, DeadlineExceeded)
        with pytest.raises(DeadlineExceeded):
            await kv.run_transaction(miss_deadline, timeout=0.1)
