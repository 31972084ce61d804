"""A program that mixes a bulk load with increments that time out, with any recent client library.

Usage: ``python bulk_load.py ENDPOINTS NAME``. It imports nothing but `kvorum`.

The program prints its version. For each line of input, it sends one burst and prints the outcome of
each increment as JSON, by key. Any unexpected error ends it with a traceback.
"""

import asyncio
import json
import sys

import kvorum

PATIENT_SECONDS = 120.0
TIMEOUTS = [0.001 * 2**power for power in range(13)]
"""From 1 ms to 4 s, so that on any machine some timeouts expire while the write is waiting."""

SECTIONS = 3
SECTION_TXNS = 50
TXN_PUTS = 100
SESSION_WINDOW = (SECTIONS - 1) * (SECTION_TXNS + 3 * len(TIMEOUTS))
"""With this window, the last section of a burst waits in the client, and the others in the node."""


async def increment(
    kv: kvorum.AsyncClient, key: str, *, timeout: float | None = None, cancel: float | None = None
) -> tuple[str, str]:
    """Increment a new counter, and return its key and the outcome of the call."""
    try:
        async with asyncio.timeout(cancel):
            value = await kv.increment(key, timeout=timeout)
    except kvorum.UnknownOutcome:
        return key, "unknown"
    except kvorum.DeadlineExceeded, kvorum.Unavailable:
        return key, "no effect"
    except TimeoutError:
        return key, "cancelled"
    assert value == 1, f"the only increment of {key} returned {value}"
    return key, "confirmed"


async def burst(kv: kvorum.AsyncClient, name: str, number: int) -> dict[str, str]:
    """Send sections of txns and increments concurrently, and return the increments' outcomes."""
    puts = [kvorum.Put(f"bulk/{name}/{index}", "") for index in range(TXN_PUTS)]
    operations = [*puts, kvorum.Increment(f"txns/{name}")]
    increments = []
    async with asyncio.TaskGroup() as tasks:
        for section in range(SECTIONS):
            for _ in range(SECTION_TXNS):
                tasks.create_task(kv.txn(then=operations))
            for seconds in TIMEOUTS:
                prefix = f"counter/{name}/{number}/{section}/{seconds}"
                calls = (
                    increment(kv, f"{prefix}/timeout", timeout=seconds),
                    increment(kv, f"{prefix}/cancel", cancel=seconds),
                    increment(kv, f"{prefix}/patient"),
                )
                increments += map(tasks.create_task, calls)
    return dict(task.result() for task in increments)


async def main(endpoints: str, name: str) -> None:
    async with kvorum.AsyncClient(endpoints, timeout=PATIENT_SECONDS) as kv:
        await kv.put(f"txns/{name}", "0")  # also opens the session
        print(kvorum.__version__, flush=True)
        number = 0
        while await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await burst(kv, name, number)), flush=True)
            number += 1


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
