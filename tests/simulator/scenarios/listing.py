"""A list-append scenario across partitions, checked by ``appends.py``.

Each key stores a list of numbers. A transaction reads some lists with gets or a scan, and appends
to some of them. Outside transactions, clients read or append to one list, or scan all lists with
one snapshot per partition. No read may see only some of a transaction's writes.

Lists under the prefix ``lent/`` have a TTL, so they may expire during a transaction that has read
them. The checker models the expiry as a final append. An operation that finds the key absent counts
as having read that append. A transaction that writes such a list removes its TTL.
"""

import asyncio
import itertools
from dataclasses import replace

from kvorum._client import AsyncClient
from kvorum._errors import KvorumError, UnknownOutcome
from kvorum._types import Item
from tests.simulator.checks.appends import Append, Read, Transaction, check_appends
from tests.simulator.checks.linearizability import NEVER
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.transaction_tracker import TrackedTransaction, TransactionTracker

PREFIX = "list/"
KEYS = tuple(f"{PREFIX}{letter}" for letter in "abcdef")

TTL_PREFIX = "lent/"
TTL_SECONDS = (0.1, 0.5)
RECENT_TTL_LISTS = 3
"""How many of the newest keys with a TTL a transaction chooses from. Older ones have expired."""

THINK_SECONDS = 0.03
"""The mean delay between the read and the write of an append outside a transaction.

The delay makes conflicts more likely.
"""

Values = tuple[int, ...]


class Listing:
    """The list-append scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._scheduler = run.setup.scheduler
        self._tracker = TransactionTracker(run)
        self._in_transactions: list[tuple[TrackedTransaction, list[Read | Append]]] = []
        self._standalone: dict[int, Transaction] = {}
        self._numbers = itertools.count(1)
        self._leases = run.setup.simulation.options.leases
        self._ttl_lists: list[str] = []
        """The lists with a TTL that are known to have existed."""

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run a random read, scan, append or transaction."""
        if self._leases and self._generator.random() < self._leases / 2:
            await self._create_ttl_list(kv, process.name)
        match self._generator.randrange(10):
            case 6 | 7:
                await self._scan(kv, process.name)
            case 0:
                await self._read(kv, process.name, self._generator.choice(KEYS))
            case 1 | 8 | 9:
                await self._append(kv, process.name, self._busy_list())
            case _:
                retries = self._generator.random() < 0.5
                await self._tracker.make(kv, process, self._change, retry=retries)

    async def _change(self, tracked: TrackedTransaction) -> None:
        """Read some lists and append to some of them."""
        steps: list[Read | Append] = []
        self._in_transactions.append((tracked, steps))
        transaction = tracked.transaction
        lists: dict[str, Values] = {}
        if self._generator.random() < 0.2:
            lists = dict.fromkeys(KEYS, ())
            async for item in transaction.scan(prefix=PREFIX):
                lists[item.key.decode()] = values_of(item.value)
            steps += [Read(key, values) for key, values in lists.items()]
        keys = self._generator.sample(KEYS, self._generator.randrange(1, 4))
        if self._ttl_lists:
            keys.append(self._generator.choice(self._ttl_lists[-RECENT_TTL_LISTS:]))
        for key in keys:
            if key not in lists or self._generator.random() < 0.2:
                lists[key] = found(key, await transaction.get(key))
                steps.append(Read(key, lists[key]))
            if self._generator.random() < 0.5:
                number = next(self._numbers)
                lists[key] += (number,)
                steps.append(Append(key, number))
                transaction.put(key, text_of(lists[key]), keep_ttl=False)

    def _busy_list(self) -> str:
        """Return a list that a recent, possibly uncommitted transaction has changed."""
        newest = [steps for _, steps in self._in_transactions[-3:]]
        busy = [step.key for steps in newest for step in steps if isinstance(step, Append)]
        return self._generator.choice([key for key in busy if key in KEYS] or KEYS)

    async def _read(self, kv: AsyncClient, name: str, key: str) -> None:
        begin = self._scheduler.now
        values = found(key, await kv.get(key))
        number = next(self._numbers)
        self._standalone[number] = Transaction(
            name=f"{name} alone {number}",
            begin=begin,
            end=self._scheduler.now,
            steps=(Read(key, values),),
        )

    async def _scan(self, kv: AsyncClient, name: str) -> None:
        begin = self._scheduler.now
        scanned = {item.key.decode(): item.value async for item in kv.scan(prefix=PREFIX)}
        table = await kv._caller.table("scan", None)
        for group in table.groups:
            keys = [key for key in KEYS if table.group_of(key.encode()) == group]
            number = next(self._numbers)
            self._standalone[number] = Transaction(
                name=f"{name} scans {number}",
                begin=begin,
                end=self._scheduler.now,
                steps=tuple(Read(key, values_of(scanned.get(key, b""))) for key in keys),
            )

    async def _append(self, kv: AsyncClient, name: str, key: str) -> None:
        begin, number = self._scheduler.now, next(self._numbers)

        async def longer(old: bytes | None) -> str:
            await asyncio.sleep(self._generator.expovariate(1 / THINK_SECONDS))
            values = values_of(old or b"")
            self._standalone[number] = Transaction(
                name=f"{name} alone {number}",
                begin=begin,
                end=NEVER,
                steps=(Read(key, values), Append(key, number)),
                outcome="unknown",
            )
            return text_of((*values, number))

        try:
            await kv.update(key, longer)
        except UnknownOutcome:
            raise
        except KvorumError:
            self._standalone.pop(number, None)
            raise
        done = self._standalone[number]
        self._standalone[number] = replace(done, end=self._scheduler.now, outcome="committed")

    async def _create_ttl_list(self, kv: AsyncClient, name: str) -> None:
        begin, number = self._scheduler.now, next(self._numbers)
        key = f"{TTL_PREFIX}{number}"
        self._standalone[number] = put = Transaction(
            name=f"{name} lends {number}",
            begin=begin,
            end=NEVER,
            steps=(Read(key, ()), Append(key, number)),
            outcome="unknown",
        )
        self._standalone[-number] = Transaction(
            name=f"the lease of {key}",
            begin=begin,
            end=NEVER,
            steps=(Read(key, (number,)), Append(key, -number)),
            outcome="unknown",
        )
        await kv.put(key, text_of((number,)), ttl=self._generator.uniform(*TTL_SECONDS))
        self._standalone[number] = replace(put, end=self._scheduler.now, outcome="committed")
        self._ttl_lists.append(key)

    async def check(self, kv: AsyncClient) -> None:
        """Read all lists and check the history for strict serializability."""
        await self._tracker.settle(kv)
        for key in (*KEYS, *self._ttl_lists):
            await self._read(kv, "final read", key)
        together = [
            Transaction(
                name=f"{tracked.process} {number}",
                begin=tracked.begin,
                end=tracked.end,
                steps=tuple(steps),
                outcome=tracked.outcome,
            )
            for number, (tracked, steps) in enumerate(self._in_transactions)
        ]
        check_appends([*together, *self._standalone.values()])


def found(key: str, item: Item | None) -> Values:
    """Return the list of numbers in `item`, the result of reading `key`.

    The key ``lent/N`` is created as the list ``(N,)`` with a TTL. If that key is absent, it has
    expired, which is represented as an append of ``-N``.

    >>> found("list/a", None), found("lent/7", None)
    ((), (7, -7))
    """
    if item is not None:
        return values_of(item.value)
    number = int(key.removeprefix(TTL_PREFIX)) if key.startswith(TTL_PREFIX) else 0
    return (number, -number) if number else ()


def values_of(text: bytes) -> Values:
    """Parse a stored list.

    >>> values_of(b"1 22 3"), values_of(b"")
    ((1, 22, 3), ())
    """
    return tuple(map(int, text.split()))


def text_of(values: Values) -> str:
    """Format a list for storage.

    >>> text_of((1, 22, 3))
    '1 22 3'
    """
    return " ".join(map(str, values))
