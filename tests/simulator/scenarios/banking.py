"""A scenario of transfers between accounts, in which no money may be created or lost.

The accounts are in several partitions. A transfer either increments both balances or reads and
writes them. Audits read all accounts in one transaction, and the sum must be zero. At the end, the
balances must match the committed transfers, including those whose outcome was not reported.
"""

from kvorum._client import AsyncClient
from tests.simulator.checks.isolation import Transfer, check_balances, check_total
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.transaction_tracker import TrackedTransaction, TransactionTracker

PREFIX = "account/"
ACCOUNTS = tuple(f"{PREFIX}{name}" for name in ("ann", "bob", "eve", "joe", "sue"))


class Banking:
    """The bank transfer scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._tracker = TransactionTracker(run)
        self._transfers: list[tuple[TrackedTransaction, Transfer]] = []

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Transfer money, or occasionally audit all accounts."""
        if self._generator.random() < 0.3:
            await self._audit(kv, process)
            return
        source, target = self._generator.sample(ACCOUNTS, 2)
        transfer = Transfer(source, target, self._generator.randrange(1, 10))
        adds = self._generator.random() < 0.5

        async def move(tracked: TrackedTransaction) -> None:
            self._transfers.append((tracked, transfer))
            for account, amount in ((source, -transfer.amount), (target, transfer.amount)):
                if adds:
                    tracked.transaction.increment(account, by=amount)
                    continue
                item = await tracked.transaction.get(account)
                balance = 0 if item is None else int(item.value)
                tracked.transaction.put(account, str(balance + amount))

        await self._tracker.make(kv, process, move, retry=self._generator.random() < 0.5)

    async def _audit(self, kv: AsyncClient, process: Process) -> None:
        """Read all accounts with gets or with a scan, and check their sum."""
        balances: dict[str, int] = {}
        scans = self._generator.random() < 0.5

        async def read_all(tracked: TrackedTransaction) -> None:
            balances.clear()
            if scans:
                async for item in tracked.transaction.scan(prefix=PREFIX):
                    balances[item.key.decode()] = int(item.value)
                return
            for account in ACCOUNTS:
                present = await tracked.transaction.get(account)
                balances[account] = 0 if present is None else int(present.value)

        await self._tracker.make(kv, process, read_all)
        check_total(balances)

    async def check(self, kv: AsyncClient) -> None:
        """Check the balances against the committed transfers."""
        await self._tracker.settle(kv)
        done = [transfer for tracked, transfer in self._transfers if tracked.outcome == "committed"]
        balances = {item.key.decode(): int(item.value) async for item in kv.scan(prefix=PREFIX)}
        check_balances(done, balances)
