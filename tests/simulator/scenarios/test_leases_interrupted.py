"""Tests that a lease whose grant was interrupted remains usable and leaks nothing."""

import asyncio

import pytest

from kvorum import InvalidRequest
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.cancellation import cancel_everywhere
from tests.simulator.scenarios.process_cluster import run_client, run_processes

pytestmark = pytest.mark.timeout(300)

TTL = 10.0


def test_lease_with_lost_grant_response_is_usable() -> None:
    """The client grants a lease in a partition when it first puts a key there with that lease.

    That put must succeed even if the partition already has the lease from an earlier attempt.
    """

    async def program(process: Process) -> None:
        async with process.client() as kv, kv.lease(ttl=TTL) as lease:
            await kv.grant_lease(TTL, lease=lease.id)  # simulates the grant with the lost response
            await kv.put("key", "value", lease=lease)
            await asyncio.sleep(2 * TTL)
            assert not lease.lost.is_set()
            assert await kv.get("key") is not None

    run_processes(program, partitions=3)


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_lease_that_was_cancelled_anywhere_can_be_entered_again(partitions: int) -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:
            lease = kv.lease(ttl=TTL)

            async def use() -> None:
                async with lease:
                    await kv.put("key", "value", lease=lease)

            async def check() -> None:
                async with lease:
                    await kv.put("key", "value", lease=lease)
                    assert await other.get("key") is not None
                assert await other.get("key") is None

            await cancel_everywhere(use, check)
            assert await other.leases() == ()

    run_processes(program, partitions=partitions)


def test_puts_that_outlive_their_block_fail_if_the_lease_is_entered_again():
    async def program(kv):
        async with kv.lease() as lease:
            late = [asyncio.create_task(kv.put("key", "old", lease=lease)) for _ in range(2)]
            await asyncio.sleep(0)
        async with lease:
            await kv.put("key", "new", lease=lease)
            errors = await asyncio.gather(*late, return_exceptions=True)
            assert [type(error) for error in errors] == [InvalidRequest] * 2
            assert (await kv.get("key")).value == b"new"
        assert not await kv.leases()

    run_client(program, partitions=4)
