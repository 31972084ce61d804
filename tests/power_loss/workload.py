"""Writers whose keys depend only on the number of txns that each has committed.

A txn puts one key, deletes another and stores its own number. The stored number therefore
determines all of a writer's keys, which reveals a lost, partial or reordered txn.
"""

import asyncio
import random
from collections.abc import Mapping

from kvorum import AsyncClient, Delete, Put
from tests.power_loss.trace import Trace

WRITERS = ("{a}", "{b}", "{c}", "{d}")
"""The key prefix of each writer. It is a hash tag, so that a txn stays in one partition."""
SLOTS = 40
LIVE_SLOTS = 30
VALUE_BYTES_MAX = 4000


def _key(writer: str, number: int) -> str:
    return f"{writer}/{number % SLOTS}"


def _value(writer: str, number: int) -> bytes:
    rng = random.Random(f"{writer}{number}")
    return rng.randbytes(rng.randrange(VALUE_BYTES_MAX))


async def write(kv: AsyncClient, trace: Trace, count: int) -> None:
    """Commit `count` more txns for each writer, and record their acknowledgements."""

    async def run(writer: str) -> None:
        item = await kv.get(writer)
        last = int(item.value) if item else 0
        trace.acknowledge(writer, b"%d" % last)  # a value that was read must survive too
        for number in range(last + 1, last + 1 + count):
            put = Put(_key(writer, number), _value(writer, number))
            delete = Delete(_key(writer, number - LIVE_SLOTS))
            await kv.txn(then=[put, delete, Put(writer, b"%d" % number)])
            trace.acknowledge(writer, b"%d" % number)

    async with asyncio.TaskGroup() as tasks:
        for writer in WRITERS:
            tasks.create_task(run(writer))


async def check_keys(kv: AsyncClient, acknowledged: Mapping[str, bytes]) -> None:
    """Check that the keys result from whole txns, which include all acknowledged ones."""
    stored = {item.key: item.value async for item in kv.scan(prefix="{")}
    expected = {}
    for writer in WRITERS:
        last = int(stored.get(writer.encode(), 0))
        required = int(acknowledged.get(writer, 0))
        assert last >= required, f"{writer} has {last} of {required} acknowledged txns"
        for number in range(max(0, last - LIVE_SLOTS) + 1, last + 1):
            expected[_key(writer, number).encode()] = _value(writer, number)
            expected[writer.encode()] = b"%d" % last
    wrong = sorted(key for key in stored | expected if stored.get(key) != expected.get(key))
    assert not wrong, f"these keys are missing, unexpected or wrong: {wrong}"
