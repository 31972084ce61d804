"""Tests of read-only transactions that have found a key absent."""

import asyncio

import pytest

from kvorum import Conflict
from tests.simulator.scenarios.contention import KEYS
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client

READS = {
    "get": lambda t: t.get("{flag}"),
    "scan": lambda t: anext(t.scan(prefix="{flag}"), None),
}


@pytest.mark.parametrize("increments", [False, True])
@pytest.mark.parametrize("read", READS)
def test_key_that_is_deleted_between_two_validations_causes_a_conflict(read, increments):
    """The state is "busy" only while the flag exists, so no reader may see that state alone.

    An increment would reveal that state by raising `NotAnInteger`.
    """

    async def leader_of(kv, key):
        group = (await kv.partition_of(key)).group
        nodes = setup.cluster.members
        return next(node for node in nodes if node.manager.replicas[group].is_leader)

    async def program(process):
        async with process.client() as kv:
            await asyncio.sleep(30)  # the leaders spread over the nodes
            slow = await leader_of(kv, "{flag}")
            state, *_ = [key for key in KEYS if await leader_of(kv, key) is not slow]
            link = process.endpoint, slow.number

            async def finish_work(writer):
                async with writer.client() as other:
                    await asyncio.sleep(0.02)
                    await other.put(state, "0")
                    await other.delete("{flag}")
                setup.cluster.network.unclog(*link)

            async def observe(t):
                assert await READS[read](t) is None
                await kv.put("{flag}", "")
                await kv.put(state, "busy")
                if increments:
                    t.increment(state)
                    t.put("other {flag}", "")  # the primary, which validates last
                else:
                    assert (await t.get(state)).value == b"busy"
                setup.cluster.network.clog(*link)
                setup.enter(finish_work).start()

            with pytest.raises(Conflict):
                await kv.run_transaction(observe, attempts_max=1)

    with quiet_cluster(nodes=3, partitions=4, replicas=3) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("read", READS)
def test_earlier_and_unrelated_deletes_cause_no_conflict(read):
    async def program(kv):
        await kv.put_many({"{flag}": "", "other {flag}": ""})
        await kv.delete("{flag}")
        async with kv.transaction() as t:
            await READS[read](t)
            await t.get_many(["state", "absent {flag}"])
            await kv.delete("other {flag}")

    run_client(program)
