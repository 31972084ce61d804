"""The results of additions, and the message of `OutOfBounds`."""

import asyncio

import pytest

from kvorum import Increment, OutOfBounds
from kvorum_proto.wire.bounds import out_of_bounds
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client
from tests.simulator.world.scheduler import MILLISECOND, SECOND


@pytest.mark.parametrize("mode", ["atomic", "optimistic", "pessimistic", "striped"])
def test_add_returns_its_own_sum_unless_striped(mode):
    async def program(kv):
        sums = await asyncio.gather(*(kv.counter("n", mode=mode).add(2) for _ in range(3)))
        assert set(sums) == ({None} if mode == "striped" else {2, 4, 6})

    run_client(program)


@pytest.mark.parametrize("options", [{}, {"sessions": False}], ids=str)
def test_pessimistic_add_needs_no_session(options):
    async def program(kv):
        for name in ("a", "b", "c/d", "{e}f", "g}", "h{}"):
            counter = kv.counter(name, mode="pessimistic")
            assert [await counter.add(2), await counter.add(3)] == [2, 5]

    run_client(program, **options)


@pytest.mark.parametrize("paused_after_ms", range(2, 32, 5))
def test_next_holder_cannot_overwrite_addition_of_paused_client(paused_after_ms):
    async def add(process):
        async with process.client(timeout=30) as kv:
            await kv.put("n", "100")
            await asyncio.sleep(10 - setup.scheduler.now / SECOND)
            await kv.counter("n", mode="pessimistic").add(1000)

    async def subtract(process):
        async with process.client() as kv:
            await asyncio.sleep(11 - setup.scheduler.now / SECOND)
            async with kv.lock("n") as held:
                number = await kv.counter("n").get()
                await asyncio.sleep(4)
                await kv.put("n", str(number - 5), holding=held)
            await asyncio.sleep(15)
            assert await kv.counter("n").get() == 1095

    with quiet_cluster(delay_min=4 * MILLISECOND) as setup:
        adder = setup.enter(add)
        adder.start()
        setup.enter(subtract).start()
        setup.scheduler.run(until=10 * SECOND + paused_after_ms * MILLISECOND)
        adder.pause()
        setup.scheduler.run(until=22 * SECOND)
        adder.resume()


async def add_in_transaction(kv, is_buffered):
    async with kv.transaction() as t:
        if is_buffered:
            t.put("n", "2")
        t.increment("n", 5, maximum=3)


ADDITIONS = {
    "increment": lambda kv: kv.increment("n", 5, maximum=3),
    "txn": lambda kv: kv.txn(then=[Increment("n", 5, maximum=3)]),
    "optimistic": lambda kv: kv.counter("n", mode="optimistic", maximum=3).add(5),
    "commit": lambda kv: add_in_transaction(kv, False),
    "buffered": lambda kv: add_in_transaction(kv, True),
}


@pytest.mark.parametrize("name", ADDITIONS)
def test_out_of_bounds_names_key_value_and_bound(name):
    async def program(kv):
        await kv.put("n", "2")
        with pytest.raises(OutOfBounds, match="the key 'n' from 2 to 7: the maximum is 3"):
            await ADDITIONS[name](kv)

    run_client(program)


def test_out_of_bounds_escapes_and_shortens_key():
    message = out_of_bounds(b"\xff\n" + b"k" * 999, None, -1, 0, 3)
    assert message == rf"cannot change the key '\xff\n{'k' * 98}'... to -1: the minimum is 0"
