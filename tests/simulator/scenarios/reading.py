"""A scenario in which plain reads of a range must see whole transactions, and their causes.

Transactions move money between accounts, create or delete two keys together, or copy a rising
counter to other keys. A read of any kind must find a total of zero, complete pairs, and no copy
that exceeds the counter.
"""

import asyncio
from collections import Counter

from kvorum._kv.ranges.timeline import Timeline
from kvorum._undo.snapshots import present
from tests.simulator.checks.checkers import require
from tests.simulator.checks.isolation import check_total
from tests.simulator.scenarios.transaction_tracker import TransactionTracker

PREFIX = "bank/"
ACCOUNTS = [f"{PREFIX}account/{number}" for number in range(5)]
COUNTER = f"{PREFIX}counter"
COPIES = [f"{PREFIX}copy/{number}" for number in range(3)]
PAIRS = f"{PREFIX}pair/"
SERIES_MAX = 4


class Reading:
    """Scans, counts and snapshots beside transactions of both protocols."""

    def __init__(self, run):
        self._run, self._generator = run, run.generator
        self._tracker = TransactionTracker(run)
        self._acknowledged = 0
        """The highest value of the counter that a client has received."""

    async def act(self, kv, process):
        """Run a series of writes and a series of reads concurrently."""
        reads = (self._scan, self._count, self._snapshot, self._list, self._revert_read)
        results = await asyncio.gather(
            self._repeat(kv, process, (self._transfer, self._transfer, self._toggle, self._copy)),
            self._repeat(kv, process, reads),
            return_exceptions=True,
        )
        for error in filter(None, results):
            raise error

    async def _repeat(self, kv, process, steps):
        for _ in range(self._generator.randint(1, SERIES_MAX)):
            await self._generator.choice(steps)(kv, process)

    # --- Writers ---

    async def _transfer(self, kv, process):
        source, target = self._generator.sample(ACCOUNTS, 2)
        amount = self._generator.randrange(1, 1000)
        minimum = self._generator.choice((None, None, -(10**9)))  # a bound prevents a shared lock

        async def move(tracked):
            tracked.transaction.increment(source, -amount, minimum=minimum)
            tracked.transaction.increment(target, amount)

        await self._tracker.make(kv, process, move, retry=True)

    async def _toggle(self, kv, process):
        number, creates = self._generator.randrange(3), self._generator.random() < 0.6

        async def toggle(tracked):
            for key in (f"{PAIRS}{number}/left", f"{PAIRS}{number}/right"):
                if creates:
                    tracked.transaction.put(key, "0")
                else:
                    tracked.transaction.delete(key)

        await self._tracker.make(kv, process, toggle, retry=True)

    async def _copy(self, kv, process):
        value = await kv.increment(COUNTER)
        self._acknowledged = max(self._acknowledged, value)
        copy = self._generator.choice(COPIES)

        async def duplicate(tracked):
            item = await tracked.transaction.get(COUNTER)
            tracked.transaction.put(copy, item.value if item else "0")  # the commit validates it

        await self._tracker.make(kv, process, duplicate, retry=True)

    # --- Readers ---

    async def _scan(self, kv, process):
        least = self._acknowledged
        self._run.maybe_inject_fault(process, counts_time=False)
        page_size, reverse = self._generator.choice((1, 1000)), self._generator.random() < 0.5
        items = kv.scan(prefix=PREFIX, page_size=page_size, reverse=reverse)
        _check([item async for item in items], least)

    async def _count(self, kv, process):
        count = await kv.count(prefix=PAIRS)
        require(count % 2 == 0, f"partial transaction: {count} keys of pairs were counted")

    async def _snapshot(self, kv, process):
        least = self._acknowledged
        snapshot = await kv.snapshot(prefix=PREFIX)
        items = [item async for item in snapshot.scan(prefix=PAIRS)]
        require(await snapshot.count(prefix=PAIRS) == len(items), "a snapshot has changed")
        items += (await snapshot.get_many([*ACCOUNTS, *COPIES])).values()
        items.append(await snapshot.get(COUNTER))
        _check(filter(None, items), least)

    async def _list(self, kv, process):
        entries = [entry async for entry in kv.list_level(f"{PREFIX}account/")]
        check_total({entry.key.decode(): int(entry.item.value) for entry in entries})

    async def _revert_read(self, kv, process):
        least = self._acknowledged
        timeline = await Timeline.of(kv._caller, b"bank/", b"bank0", None, "revert")
        _check([item async for item in await present(timeline)], least)

    async def check(self, kv):
        await self._tracker.settle(kv)
        _check([item async for item in kv.scan(prefix=PREFIX)], self._acknowledged)


def _check(items, acknowledged):
    values = {item.key.decode(): int(item.value) for item in items}
    check_total({account: values.get(account, 0) for account in ACCOUNTS})
    pairs = Counter(key.split("/")[2] for key in values if key.startswith(PAIRS))
    require(set(pairs.values()) <= {2}, f"partial transaction: the pairs have {pairs} keys")
    counter = values.get(COUNTER, 0)
    require(counter >= acknowledged, f"the counter is {counter}, but {acknowledged} was returned")
    copied = max(values.get(copy, 0) for copy in COPIES)
    require(copied <= counter, f"the copy {copied} is visible, but the counter is only {counter}")
