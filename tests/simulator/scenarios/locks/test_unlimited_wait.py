"""A timeout of -1 has the meaning that it has for `threading.Lock`."""

import asyncio

import pytest

from tests.simulator.scenarios.process_cluster import run_client

LOCKS = {
    "lock": lambda kv: kv.lock("job", timeout=-1),
    "write lock": lambda kv: kv.read_write_lock("job", timeout=-1).write(),
    "permit": lambda kv: kv.semaphore("job", permits=1, timeout=-1).permit(),
    "leadership": lambda kv: kv.election("job", timeout=-1).campaign("me"),
}


@pytest.mark.parametrize("kind", LOCKS)
def test_timeout_of_minus_one_waits_until_the_holder_releases(kind):
    async def program(kv):
        async def hold():
            async with LOCKS[kind](kv):
                await asyncio.sleep(60)

        loop = asyncio.get_running_loop()
        started = loop.time()
        await asyncio.gather(hold(), hold())
        assert loop.time() - started == pytest.approx(120, abs=1)

    run_client(program, partitions=1)
