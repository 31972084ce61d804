"""Locks during the upgrade from the previous release."""

import asyncio
from contextlib import ExitStack

import pytest

from kvorum import InvalidRequest
from kvorum_proto.levels import FEATURE_LEVEL
from tests.integration.support.released import PREVIOUS, installed, raise_level
from tests.kit.cluster import LONG_TTL, Program, eventually, running_cluster

pytestmark = pytest.mark.timeout(300)

KINDS = (
    "kv.lock('l', ttl=60)",
    "kv.read_write_lock('l', ttl=60).write()",
    "kv.semaphore('l', permits=1, ttl=60).permit()",
)
WAITER = """
import time
kv = Client(sys.argv[1], timeout=30)
for number, lock in enumerate([{kinds}]):
    while not kv.get(f"start/{{number}}/{position}"):
        time.sleep(0.02)
    with lock:
        order = kv.get(f"order/{{number}}")
        kv.put(f"order/{{number}}", order.text + "{position}")
print("done", flush=True)
"""


async def test_every_kind_of_free_lock_names_the_level_until_it_is_raised(tmp_path):
    options = ["--initial-level", str(PREVIOUS.level)]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        books = kv.read_write_lock("l")
        locks = [kv.lock("l"), books.read(), books.write(), kv.semaphore("l", permits=2).permit()]
        remedy = f"kvorum cluster level {FEATURE_LEVEL}"

        async def campaign():
            async with kv.election("l").campaign("me"):
                pass

        attempts = [campaign, locks[0].try_acquire, *(lock.acquire for lock in locks)]
        errors = await asyncio.gather(*(one() for one in attempts), return_exceptions=True)
        assert [isinstance(one, InvalidRequest) and remedy in str(one) for one in errors] == [
            True
        ] * len(attempts)
        assert not await kv.locks()
        await raise_level(cluster, FEATURE_LEVEL)
        async with locks[0]:
            assert locks[0].held


async def test_old_and_new_clients_get_a_lock_in_order_of_arrival(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        with ExitStack() as stack:
            codes = [WAITER.format(kinds=", ".join(KINDS), position=one) for one in range(5)]
            programs = [
                stack.enter_context(Program(cluster, code, modules=modules))
                for code, modules in zip(codes, [old, None, old, old, None], strict=True)
            ]
            holders = [
                kv.lock("l", ttl=LONG_TTL),
                kv.read_write_lock("l", ttl=LONG_TTL).read(),
                kv.semaphore("l", permits=1, ttl=LONG_TTL).permit(),
            ]
            for number, holder in enumerate(holders):
                async with holder:
                    await kv.put(f"order/{number}", "")
                    for position in range(len(programs)):
                        await kv.put(f"start/{number}/{position}", "")
                        await until_listed(kv, position + 2)
                await until_listed(kv, 0)
                assert (await kv.get(f"order/{number}")).text == "01234"
            assert [await program.line() for program in programs] == ["done"] * len(programs)


async def until_listed(kv, count):
    async def is_listed():
        return len(await kv.locks("l")) == count

    await eventually(is_listed, f"the lock has {count} keys")
