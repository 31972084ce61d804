"""One round of a workload of ``bench.partitions``.

Usage: ``python -m bench.partition_load ENDPOINTS JOB [ARGUMENT...]``, where JOB is a `Job` as JSON.
The arguments of "pay" and "sell" are the keys that each transaction increments besides its wallet,
in which ``{}`` becomes a random number. The argument of "transfer" is the number of readers.
"""

import asyncio
import contextlib
import random
import sys
from functools import partial
from itertools import repeat

import uvloop

from bench.load import Costs, Job, Measurement, measurement_of
from kvorum import AsyncClient, Transaction
from kvorum_cli.commands.closed_loop import Samples, run_workers

ACCOUNTS = [f"account/{number}" for number in range(200)]
SETTINGS = [f"setting/{number}" for number in range(10)]
WALLETS = 10_000
TIMEOUT_SECONDS = 60


async def _pay(kv: AsyncClient, keys: list[str], minimum: int | None) -> None:
    number = random.randrange(WALLETS)

    async def pay(t: Transaction) -> None:
        t.increment(f"wallet/{number}", -1, minimum=-(10**9))
        for key in keys:
            t.increment(key.format(number), minimum=minimum)
        t.put(f"ticket/{number}", "sold")

    await kv.run_transaction(pay)


async def _transfer(kv: AsyncClient) -> None:
    source, target = random.sample(ACCOUNTS, 2)

    async def move(t: Transaction) -> None:
        items = await t.get_many([source, target])
        t.put(source, str(int(items[source].value) - 1))
        t.put(target, str(int(items[target].value) + 1))

    await kv.run_transaction(move)


async def _scan(kv: AsyncClient, prefix: str) -> None:
    assert [item async for item in kv.scan(prefix=prefix)], "the range is empty"


async def _scan_forever(kv: AsyncClient) -> None:
    while True:
        await _scan(kv, "account/")


async def _measure(endpoints: str, job: Job, arguments: list[str]) -> Measurement:
    async with contextlib.AsyncExitStack() as stack:
        connect = partial(AsyncClient, endpoints, timeout=TIMEOUT_SECONDS)
        kv = await stack.enter_async_context(connect())
        await kv.put_many(dict.fromkeys([*ACCOUNTS, *SETTINGS], "0"))
        call = {
            "pay": partial(_pay, kv, arguments, None),
            "sell": partial(_pay, kv, arguments, 0),
            "transfer": partial(_transfer, kv),
            "scan": partial(_scan, kv, "setting/"),
        }[job.operation]
        readers = []
        for _ in range(int(arguments[0]) if job.operation == "transfer" else 0):
            reader = await stack.enter_async_context(connect())
            readers.append(asyncio.create_task(_scan_forever(reader)))
            stack.callback(readers[-1].cancel)
        workers = [repeat(call)] * job.in_flight
        await run_workers(workers, job.warm_up_seconds, (), Samples())
        samples = Samples()
        before = Costs.until_now(job.servers)
        await run_workers(workers, job.seconds, (), samples)
        for task in readers:
            assert not task.done(), f"a scan has failed: {task.exception()}"
        return measurement_of(samples, Costs.until_now(job.servers) - before)


if __name__ == "__main__":
    measurement = uvloop.run(_measure(sys.argv[1], Job.of(sys.argv[2]), sys.argv[3:]))
    sys.stdout.buffer.write(measurement.line())
