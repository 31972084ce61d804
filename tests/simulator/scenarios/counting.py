"""A scenario that checks that basic writes are applied exactly once.

Each step of a client is a server-side increment, a client-side compare-and-set, a txn that moves
money between accounts, or a multi-key put. A call that succeeds must be applied once, and a
rejected call must not be applied. The sum of the accounts must stay constant.
"""

from kvorum._client import AsyncClient
from kvorum._errors import Conflict
from kvorum._operations import Increment
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.tally import Tally

ACCOUNTS = "{bank}/account/"
"""The accounts share a partition, so that one txn can move money between them."""
ACCOUNTS_COUNT = 3


class Counting:
    """A scenario in which clients increment keys and move money, and the totals must be exact."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._added = Tally()
        self._compared = Tally()
        self._written: dict[str, str] = {}

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run one of the four operations at random."""
        match self._generator.randrange(4):
            case 0:
                by = self._generator.randrange(1, 4)
                with self._added.attempt(by):
                    await kv.increment("added", by)
            case 1:
                await self._compare(kv)
            case 2:
                amount = self._generator.randrange(1, 10)
                source, target = self._generator.sample(range(ACCOUNTS_COUNT), 2)
                moved = (
                    Increment(f"{ACCOUNTS}{source}", -amount),
                    Increment(f"{ACCOUNTS}{target}", amount),
                )
                await kv.txn(then=moved)
            case _:
                # With up to 70 keys, some partitions get a pack and others get single puts.
                first, count = len(self._written), self._generator.choice((3, 20, 70))
                keys = {f"written/{first + each}": process.name for each in range(count)}
                self._written |= dict.fromkeys(keys, "")
                await kv.put_many(keys)
                self._written |= keys

    async def _compare(self, kv: AsyncClient) -> None:
        while True:
            present = await kv.get("compared")
            count = 0 if present is None else int(present.value)
            try:
                with self._compared.attempt():
                    await kv.compare_and_set("compared", str(count + 1), expected=present)
            except Conflict:
                continue
            return

    async def check(self, kv: AsyncClient) -> None:
        """Check the counts, the sum of the accounts and the written keys."""
        for tally, key in ((self._added, "added"), (self._compared, "compared")):
            item = await kv.get(key)
            tally.check(0 if item is None else int(item.value), key)
        accounts = [int(item.value) async for item in kv.scan(prefix=ACCOUNTS)]
        require(sum(accounts) == 0, f"the sum of the accounts changed: {accounts}")
        items = await kv.get_many(self._written)
        for key, writer in self._written.items():
            item = items[key]
            require(item is None or item.version == 1, f"{key} was written twice: {item}")
            is_present = item is not None and item.value == writer.encode()
            require(
                is_present or not writer,
                f"{key} was written by {writer} but has the unexpected value {item}",
            )
