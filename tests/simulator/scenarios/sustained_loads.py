"""Workloads for `sustained.py`. Each keeps a resource busy and checks that others get a turn."""

import asyncio
import contextlib

from kvorum import Conflict
from kvorum._transactions.global_read_lock import global_read_lock

TTL_SECONDS = 1
CONTENDERS = 16


async def upkeep(load):
    """Keep the leaders busy with a constant stream of transactions and expiring leases.

    This load must not starve the leaders' other background work, such as deleting old records.
    """
    kv, (first, second) = load.kv, load.keys
    timeout = load.seconds(3)

    async def transact(number):
        async with kv.transaction(timeout=timeout) as t:
            t.put(first[number % 150], "x")
            t.put(second[number % 150], "x")

    async def register(number):
        await kv.put(f"{{{first[0]}}}/{number}", "alive", ttl=TTL_SECONDS)

    async with load.running() as tasks:
        tasks.create_task(load.arrive(4 / load.round_seconds, transact))
        tasks.create_task(load.arrive(6 / load.round_seconds, register))
        # Long enough for the first transaction records to become overdue.
        await asyncio.sleep(timeout + 2 + load.seconds(8))


async def writers(load):
    """Keep keys locked by overlapping transactions; writes and key expiry must still proceed."""
    kv, ((leased, config, counter, *_), work) = load.kv, load.keys
    await kv.put_many({config: "0", counter: "0"})

    def fenced(key):
        async def read_and_write(t):
            await asyncio.gather(t.get(leased), t.get(config))
            t.put(key, "fenced")

        return lambda: kv.run_transaction(read_and_write)

    async def count():
        async with kv.transaction(protocol="3pc") as t:
            t.increment(counter)
            t.put(work[-1], "counted")

    async def write_in_transaction():
        async with kv.transaction() as t:
            t.put(config, "by a transaction")

    async with load.running() as tasks:
        await kv.put(leased, "holder", ttl=TTL_SECONDS + 4 * load.round_seconds)
        for key in work[:8]:
            tasks.create_task(load.loop(fenced(key)))
        await asyncio.sleep(TTL_SECONDS + load.seconds(12))
        await load.within(12, "a put on a key with shared locks", kv.put(config, "plain"))
        await asyncio.sleep(load.seconds(4))
        await load.within(20, "a transaction on a key with shared locks", write_in_transaction())
        for _ in range(2):
            tasks.create_task(load.loop(count))
        await asyncio.sleep(load.seconds(4))
        await load.within(20, "a put on a key with exclusive locks", kv.put(counter, "0"))


async def contention(load):
    """Many transactions read and write one key; each must commit after a bounded wait."""
    kv, ((key, *_), (other, *_)) = load.kv, load.keys
    spans_partitions = load.process.generator.random() < 0.5
    await kv.put(key, "0")
    commits = 0

    async def add_one(t):
        t.put(key, str(int((await t.get(key)).value) + 1))
        if spans_partitions:
            t.put(other, "x")

    async def act():
        nonlocal commits
        # Three attempts without priority, then one turn of every other client.
        rounds = 12 + CONTENDERS * (6 if spans_partitions else 3)
        await load.within(rounds, "a transaction on a contended key", kv.run_transaction(add_one))
        commits += 1

    async def without_reservation():
        """Increment the contended key in a transaction, and start a new one after each conflict.

        Unlike ``run_transaction``, this never reserves a position in the key's lock queue. Clients
        of release 0.2 and compare-and-set loops behave the same way.
        """
        nonlocal commits
        while True:
            with contextlib.suppress(Conflict):
                async with kv.transaction() as t:
                    await add_one(t)
                commits += 1
                return

    async def update():
        nonlocal commits
        await kv.update(key, lambda value: str(int(value) + 1))
        commits += 1

    async with load.running() as tasks:
        for _ in range(CONTENDERS):
            tasks.create_task(load.loop(act))
        while commits < CONTENDERS:
            await asyncio.sleep(load.round_seconds)
        await load.within(24, "a transaction that cannot reserve", without_reservation())
        await load.within(24, "an update of a contended key", update())
        while commits < 3 * CONTENDERS:
            await asyncio.sleep(load.round_seconds)
    value = int((await kv.get(key)).value)
    load.process.require(value == commits, f"the counter is {value} after {commits} commits")


async def readers(load):
    """Complete a scan, a read-only transaction and a backup while transactions keep writing."""
    kv, (first, second) = load.kv, load.keys
    protocols = ("2pc", "3pc")

    async def transact(number):
        async with kv.transaction(protocol=protocols[number % 2]) as t:
            t.put(first[number % 150], str(number))
            t.put(second[number % 150], str(number))

    async def scan():
        return [item async for item in kv.scan(prefix="key/")]

    async def audit(t):
        return [item async for item in t.scan(prefix="key/")]

    async def back_up():
        groups = (await kv._caller.table("backup", None)).groups
        async with global_read_lock(kv._caller, groups, 5.0):
            await asyncio.sleep(2.5 * load.round_seconds)  # a read, a TLS handshake and a request

    async with load.running() as tasks:
        tasks.create_task(load.arrive(1 / load.round_seconds, transact))
        await asyncio.sleep(load.seconds(6))
        await load.within(12, "a scan", scan())
        await load.within(16, "a backup", back_up())
        await asyncio.sleep(load.seconds(6))
        await load.within(40, "a read-only transaction", kv.run_transaction(audit))
