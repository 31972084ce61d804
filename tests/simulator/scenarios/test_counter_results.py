"""The results of additions, and the message of `OutOfBounds`."""

import asyncio

import pytest

from kvorum import Increment, OutOfBounds
from kvorum_proto.wire.bounds import out_of_bounds
from tests.simulator.scenarios.process_cluster import run_client


@pytest.mark.parametrize("mode", ["atomic", "optimistic", "pessimistic", "striped"])
def test_add_returns_its_own_sum_unless_striped(mode):
    async def program(kv):
        sums = await asyncio.gather(*(kv.counter("n", mode=mode).add(2) for _ in range(3)))
        assert set(sums) == ({None} if mode == "striped" else {2, 4, 6})

    run_client(program)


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


def test_out_of_bounds_at_level_6_keeps_its_stored_message():
    async def program(kv):
        with pytest.raises(OutOfBounds) as error:
            await kv.increment("n", 5, minimum=0, maximum=3)
        expected = "cannot increment the key: the result 5 is not in the range 0 to 3"
        assert str(error.value) == expected

    run_client(program, level=6)


def test_out_of_bounds_escapes_and_shortens_key():
    message = out_of_bounds(b"\xff\n" + b"k" * 999, None, -1, 0, 3)
    assert message == rf"cannot change the key '\xff\n{'k' * 98}'... to -1: the minimum is 0"
