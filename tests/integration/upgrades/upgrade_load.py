"""A program that keeps a cluster under checked load with any release of the client library.

Usage: ``python upgrade_load.py ENDPOINTS NAME [TRANSPORT]``. It imports nothing but `kvorum`, and
uses only the API of 0.1.0. Several instances share the accounts, the lock and the counters.

The program prints its version and reads commands. "hold" and "resume" stop and restart the load.
"progress" waits until every workload has made progress and prints "ok". At the end of the input,
the program checks its watch and prints its acknowledged writes to shared keys as JSON. Any failed
request or check ends it with a traceback.
"""

import asyncio
import contextlib
import json
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

import kvorum

TIMEOUT_SECONDS = 60.0
PAUSE_SECONDS = 0.02
REST_SECONDS = 0.4
"""The mean extra pause between rounds, unless the test is waiting for progress."""
LARGE = 8192
SIZES = (20, 1023, 1024, LARGE, 5 * LARGE)
ACCOUNTS = [f"account/{number}" for number in range(16)]

Change = tuple[int, bytes | None]
"""The revision of a write and its value, which is None for a deletion."""


def number_in(item: kvorum.Item | None) -> int:
    """Return the integer in a value that may be padded with spaces, or 0 for a missing key."""
    return 0 if item is None else int(item.value)


class Load:
    """The workloads of one client, and the writes that the cluster has acknowledged."""

    def __init__(self, kv: kvorum.AsyncClient, name: str, pairs: list[tuple[str, str]]) -> None:
        self.kv, self.name, self.pairs = kv, name, pairs
        self.random = random.Random(name)
        self.is_stopping = False
        self.is_awaited, self.may_run = asyncio.Event(), asyncio.Event()
        self.may_run.set()
        self.rounds: Counter[str] = Counter()
        self.written: defaultdict[bytes, list[Change]] = defaultdict(list)
        self.watched: defaultdict[bytes, list[Change]] = defaultdict(list)
        self.swapped: list[int] = []
        self.locked: list[tuple[int, int]] = []
        self.balances: Counter[str] = Counter()

    async def write(self) -> None:
        """Check that a key of this client has its last value, then overwrite or delete the key."""
        key = f"{self.name}/data/{self.random.randrange(12)}".encode()
        changes = self.written[key]
        item = await self.kv.get(key)
        if changes and changes[-1][1] is not None:
            assert item is not None, f"{key!r} is lost"
            assert (item.mod_revision, item.value) == changes[-1], f"{key!r} has another value"
        else:
            assert item is None, f"{key!r} was deleted"
        if item is not None and self.random.random() < 0.2:
            changes.append(((await self.kv.delete(key)).revision, None))
        else:
            value = self.random.randbytes(self.random.choice(SIZES))
            changes.append(((await self.kv.put(key, value)).revision, value))

    async def swap(self) -> None:
        """Increment a shared counter with compare-and-set."""
        while True:
            item = await self.kv.get("swapped")
            number = number_in(item) + 1
            expected = item.value if item is not None and number % 2 else item
            with contextlib.suppress(kvorum.Conflict):
                await self.kv.compare_and_set("swapped", f"{number:{LARGE}}", expected=expected)
                self.swapped.append(number)
                return

    async def transfer(self) -> None:
        """Move an amount between a pair of accounts, whose balances must add up to zero."""
        source, target = self.random.choice(self.pairs)
        amount, size = self.random.randrange(1, 100), self.random.choice(SIZES[:4])

        async def move(txn: kvorum.Transaction) -> int:
            debit, credit = map(number_in, await asyncio.gather(txn.get(source), txn.get(target)))
            txn.put(source, f"{debit - amount:{size}}")
            txn.put(target, f"{credit + amount:{size}}")
            return debit + credit

        protocol = "3pc" if self.rounds["transfer"] % 2 else "2pc"
        assert await self.kv.run_transaction(move, protocol=protocol) == 0
        self.balances.update({source: -amount, target: amount})

    async def lock(self) -> None:
        """Increment a shared counter with a get and a put, which only the lock makes atomic."""
        try:
            async with self.kv.lock("lock", ttl=TIMEOUT_SECONDS) as lock:
                number = number_in(await self.kv.get("locked")) + 1
                await self.kv.put("locked", str(number))
                self.locked.append((number, lock.token))
        except kvorum.InvalidRequest as error:
            if self.locked or "feature level" not in str(error):
                raise

    async def lease(self) -> None:
        """Attach a key to a new lease, and check that revoking the lease deletes the key."""
        key, value = f"{self.name}/leased", self.random.randbytes(LARGE)
        lease = await self.kv.grant_lease(TIMEOUT_SECONDS)
        await self.kv.put(key, value, lease=lease)
        await self.kv.keep_alive(lease)
        item = await self.kv.get(key)
        assert item is not None
        assert (item.value, item.lease) == (value, lease)
        if await self.kv.revoke_lease(lease):
            assert await self.kv.get(key) is None
        else:
            await self.wait_until_deleted(key)  # a backup has locked the key

    async def wait_until_deleted(self, key: str) -> None:
        """Wait until `key` does not exist."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await self.kv.get(key) is not None:
                await asyncio.sleep(PAUSE_SECONDS)

    async def repeat(self, workload: Callable[[], Awaitable[None]]) -> None:
        """Run `workload` until the program stops."""
        while not self.is_stopping:
            started = time.monotonic()
            await workload()
            self.rounds[workload.__name__] += 1
            # On a slow machine, a fixed pause would let one client win every conflict.
            await asyncio.sleep(min(1.0, PAUSE_SECONDS + time.monotonic() - started))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self.random.uniform(0, 2 * REST_SECONDS)):
                    await self.is_awaited.wait()
            await self.may_run.wait()

    async def follow(self, watch: kvorum.Watch) -> None:
        """Record the events of this client's keys, and check their previous values."""
        async for event in watch:
            changes = self.watched[event.key]
            previous = None if event.previous is None else event.previous.value
            assert previous == (changes[-1][1] if changes else None), f"a gap in {event.key!r}"
            changes.append((event.revision, event.value if event.kind == "put" else None))
            self.rounds["watch"] += 1

    async def wait_for(self, rounds: dict[str, int]) -> None:
        """Wait until each workload has completed the given number of rounds."""
        deadline = time.monotonic() + 2 * TIMEOUT_SECONDS
        while late := [name for name, count in rounds.items() if self.rounds[name] < count]:
            assert time.monotonic() < deadline, f"no progress in {late}"
            await asyncio.sleep(PAUSE_SECONDS)

    async def run(self, commands: asyncio.StreamReader) -> None:
        """Run all workloads until `commands` ends, then compare the watch with the writes."""
        workloads = (self.write, self.swap, self.transfer, self.lock, self.lease)
        names = [*(workload.__name__ for workload in workloads), "watch"]
        watch = self.kv.watch(prefix=f"{self.name}/data/", previous=True)
        async with watch, asyncio.TaskGroup() as tasks:
            follower = tasks.create_task(self.follow(watch))
            workers = [tasks.create_task(self.repeat(workload)) for workload in workloads]
            async for command in commands:
                if command == b"hold\n":
                    self.may_run.clear()
                elif command == b"resume\n":
                    self.may_run.set()
                else:
                    self.is_awaited.set()
                    # The first round may have started before the command.
                    await self.wait_for({name: self.rounds[name] + 2 for name in names})
                    self.is_awaited.clear()
                    print("ok", flush=True)
            self.is_stopping = True
            await asyncio.gather(*workers)
            await self.wait_for({"watch": self.rounds["write"]})
            follower.cancel()
        assert self.watched == self.written, "the watch missed or repeated an event"
        scanned = self.kv.scan(prefix=f"{self.name}/data/")
        assert {item.key: (item.mod_revision, item.value) async for item in scanned} == {
            key: changes[-1] for key, changes in self.written.items() if changes[-1][1] is not None
        }


async def main(endpoints: str, name: str, transport: str = "") -> None:
    """Run the load while holding a lease that must survive it."""
    commands = asyncio.StreamReader()
    protocol = partial(asyncio.StreamReaderProtocol, commands)
    await asyncio.get_running_loop().connect_read_pipe(protocol, sys.stdin)
    options = {"transport": transport} if transport else {}
    async with kvorum.AsyncClient(endpoints, timeout=TIMEOUT_SECONDS, **options) as kv:
        accounts = defaultdict(list)
        for key in ACCOUNTS:
            accounts[(await kv.partition_of(key)).group].append(key)
        load = Load(kv, name, list(zip(accounts[1], accounts[2], strict=False)))
        async with kv.lease(ttl=TIMEOUT_SECONDS) as lease:
            await kv.put(f"{name}/alive", bytes(LARGE), lease=lease)
            print(kvorum.__version__, flush=True)
            await load.run(commands)
            assert await kv.get(f"{name}/alive") is not None
        await load.wait_until_deleted(f"{name}/alive")
    print(json.dumps({"swapped": load.swapped, "locked": load.locked, "balances": load.balances}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
