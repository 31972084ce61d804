"""Queues with more jobs than a consumer reads."""

import asyncio

from kvorum import Delete, Put
from kvorum._operations import Field
from kvorum._recipes.queues.claims import KEYS_READ
from tests.simulator.scenarios.process_cluster import run_client

HELD = KEYS_READ // 2 - 1
"""With this many claims, a registered consumer reads exactly one free job."""


def test_consumer_that_loses_its_only_visible_job_takes_the_next_one():
    async def overtake(kv, keys, ids, delay):
        """Finish the first job, and claim the first free one as a slow direct claim would."""
        await asyncio.sleep(delay)
        first, free = b"%016x" % ids[0], keys.held + b"%016x" % ids[HELD]
        writes = [Delete(keys.job + first), Delete(keys.held + first), Put(free, b"")]
        return (await kv.txn(when=[Field("version", free) == 0], then=writes)).succeeded

    async def race(kv, delay):
        queue = kv.queue(str(delay))
        ids = await queue.put_many(["job"] * KEYS_READ)
        keys, queue._deliveries._claims._expects_free_job = queue._keys, False
        await kv.txn(then=[Put(keys.held + b"%016x" % one, b"") for one in ids[:HELD]])
        rival = asyncio.create_task(overtake(kv, keys, ids, delay))
        async with queue.take(timeout=5) as job:
            assert job.id == ids[HELD + await rival]
        return rival.result()

    async def program(kv):
        delay = 0.0
        while await race(kv, delay):
            delay += 0.0002
        assert delay > 0

    run_client(program, partitions=1)
