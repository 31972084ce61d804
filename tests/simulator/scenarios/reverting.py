"""A scenario in which reverts race with transfers, and no money may be created or lost.

One bank is in a single partition and returns to earlier revisions. The other spans partitions and
returns to a backup. Each has a counter that the reverts exclude.
"""

import io
from contextlib import suppress

from kvorum import AsyncClient, RevertConflict
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.wire.backup_file import BackupWriter, encode_item
from tests.simulator.checks.isolation import check_total
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.tally import Tally

LOCAL, SPREAD = BANKS = "{local}/", "spread/"
ACCOUNTS = "abcd"


def _backup() -> io.BytesIO:
    file = io.BytesIO()
    writer = BackupWriter(file.write)
    writer.begin(BackupHeader(partitions=1))
    writer.group(BackupGroup(group=1))
    for name, balance in (("a", b"1"), ("b", b"-1"), ("c", b"0")):
        writer.items(1, encode_item((SPREAD + name).encode(), balance, 2, 2, 1, 0))
    writer.finish()
    return file


class Reverting:
    """The revert scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._run = run
        self._generator = run.generator
        self._orders = {bank: Tally() for bank in BANKS}

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Transfer money, or revert a bank and audit it."""
        bank = self._generator.choice(BANKS)
        if self._generator.random() < 0.5:
            await self._transfer(kv, bank)
            return
        with self._orders[bank].attempt():
            await kv.increment(f"{bank}orders")
        if bank == LOCAL:
            revision = (await kv.put(f"{bank}mark", "")).revision
            await self._transfer(kv, bank)
            plan = await kv.revert(match=f"{bank}?", to=revision, dry_run=True)
        else:
            plan = await kv.revert(prefix=bank, exclude="*s", from_backup=_backup(), dry_run=True)
        if self._generator.random() < 0.3:
            await self._transfer(kv, bank)
        self._run.maybe_inject_fault(process)
        with suppress(RevertConflict):
            await kv.apply_revert(plan)
        await self._audit(kv, bank)

    async def _transfer(self, kv: AsyncClient, bank: str) -> None:
        source, target = self._generator.sample(ACCOUNTS, 2)
        async with kv.transaction() as t:
            t.increment(bank + source, -1)
            t.increment(bank + target, 1)

    async def _audit(self, kv: AsyncClient, bank: str) -> None:
        async with kv.transaction() as t:
            items = {name: await t.get(bank + name) for name in ACCOUNTS}
        check_total({name: int(item.value) for name, item in items.items() if item})

    async def check(self, kv: AsyncClient) -> None:
        """Check the sums, and that no counter was rewound."""
        for bank, tally in self._orders.items():
            await self._audit(kv, bank)
            item = await kv.get(f"{bank}orders")
            tally.check(int(item.value) if item else 0, f"{bank}orders")
