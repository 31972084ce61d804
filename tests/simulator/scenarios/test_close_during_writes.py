"""Close the client between the steps of a write that consists of several commands."""

import asyncio

import pytest

from kvorum import UnknownOutcome
from kvorum._recipes.queues.adding import BATCH_BYTES_MAX
from tests.simulator.scenarios.process_cluster import run_client

KEYS = dict.fromkeys((f"k/{number}" for number in range(1100)), "")


@pytest.mark.parametrize("iterations", range(4))
@pytest.mark.parametrize(
    "write",
    [
        lambda kv: kv.delete_range(prefix="k/", previous=True),
        lambda kv: kv.queue("q").put_many([bytes(BATCH_BYTES_MAX // 2 + 1)] * 2),
    ],
)
def test_close_after_the_first_step_raises_unknown_outcome(write, iterations):
    async def program(kv):
        await kv.put_many(KEYS)
        writing = asyncio.create_task(write(kv))
        await asyncio.sleep(0)
        (first_step,) = kv._caller.dispatcher.pending.calls
        await first_step.promise
        for _ in range(iterations):
            await asyncio.sleep(0)
        await kv.close()
        with pytest.raises(UnknownOutcome):
            await writing

    run_client(program, partitions=1)


def test_close_during_a_large_revert_raises_unknown_outcome():
    async def program(kv):
        point = await kv.restore_point()
        await kv.put_many(KEYS)
        plan = await kv.revert(prefix="k/", to=point, dry_run=True)
        with pytest.raises(UnknownOutcome, match="500 of 1100"):
            await kv.apply_revert(plan, progress=lambda _: kv.close())

    run_client(program, partitions=1)
