"""Archive concurrent transfers, and check each restore against their true times.

The other scenario runs one operation at a time, so no transaction overlaps a save. Here, many do.
Each transfer also writes a receipt, which shows whether a restore has it. With correct clocks, the
checks have no tolerance. Otherwise they allow the largest error of a node's clock.
"""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from itertools import count

from kvorum._archive.objects import segment_name
from kvorum._archive.state import archived_state
from kvorum_proto.text.times import from_microseconds, to_microseconds
from tests.archive_model.contents import contents_of
from tests.archive_model.faults import Followers, UnreliableStore
from tests.archive_model.history import merged
from tests.archive_model.site import Site, seconds_text
from tests.simulator.world.scheduler import SECOND

BALANCE = 1_000_000
WORKERS = 6
SECONDS = 2
TIMES = 6
"""The number of times that are sampled from each kind of event."""


@dataclass(frozen=True)
class Transfer:
    source: bytes
    target: bytes
    amount: int
    started_us: int
    """When the attempt that succeeded started its commit."""
    acknowledged_us: int


class Transfers:
    """Three nodes whose clocks may differ, and their archive in the directory `root`."""

    def __init__(self, seed, root):
        self._chance = chance = random.Random(f"{seed} transfers")
        self._site = site = Site(seed, chance.choice((2, 3, 4)), nodes=3)
        self._accounts = [b"account/%d" % number for number in range(chance.choice((6, 40)))]
        self._skew_us = chance.choice((0, 0, SECOND // 20, SECOND // 5))
        self._jitter = chance.choice((0.001, 0.003))
        self._folder = root / site.cluster_id
        self._store = UnreliableStore(root, site, chance, forbids_deletes=False)
        self._followers = Followers(site, self._store, None, 0.2, self._note)
        self._numbers = count(1)
        self._transfers = {}
        """The acknowledged transfers, by the key of their receipt."""
        self.lines = [
            f"transfers: {len(site.groups)} partitions, {len(self._accounts)} accounts, "
            f"clock errors of up to {self._skew_us} us"
        ]

    def _note(self, text):
        self.lines.append(f"{seconds_text(self._site.now_us):>10} {text}")

    def check(self):
        self._site.run(self._archive_transfers)
        times = self._times()
        for time_us in times:
            self._check_restore(time_us)
        # A disaster can follow any save, whose restore then gets no help from later segments.
        saves = len(self._store.saves())
        for number in range(saves, 0, -1):
            self._check_restore(None)
            (self._folder / segment_name(number)).unlink()
        counts = {"transfers": len(self._transfers), "restores among transfers": len(times) + saves}
        return Counter(counts)

    async def _archive_transfers(self, kv):
        site = self._site
        for node in site.nodes:
            site.set_clock_error(node, self._chance.choice((-1, 0, 1)) * self._skew_us / SECOND)
        await asyncio.sleep(5)  # the nodes elect their leaders
        await kv.put_many(dict.fromkeys(self._accounts, str(BALANCE)))
        self._followers.start()
        while not self._store.saves():
            await asyncio.sleep(0.1)
        site.set_jitter(self._jitter)
        self._end_us = site.now_us + SECONDS * SECOND
        workers = [site.spawn(self._keep_transferring) for _ in range(WORKERS)]
        while not all(worker.has_ended for worker in workers):
            await asyncio.sleep(0.1)
        await self._followers.terminate()

    async def _keep_transferring(self, kv):
        while self._site.now_us < self._end_us:
            await self._transfer(kv)

    async def _transfer(self, kv):
        source, target = self._chance.sample(self._accounts, 2)
        amount = next(self._numbers)
        receipt = b"receipt/%d" % amount
        started_us = None

        async def move(transaction):
            nonlocal started_us
            for account, change in ((source, -amount), (target, amount)):
                balance = int((await transaction.get(account)).value)
                transaction.put(account, str(balance + change))
            transaction.put(receipt, "")
            started_us = self._site.now_us

        await kv.run_transaction(move, protocol=self._chance.choice(("2pc", "3pc")))
        self._transfers[receipt] = Transfer(source, target, amount, started_us, self._site.now_us)

    def _times(self):
        """Return times at which a check is strictest, and times at the edges of segments."""
        transfers = self._transfers.values()
        saves = [save.shown_us for save in self._store.saves()]
        kinds = (
            [one.acknowledged_us + self._skew_us for one in transfers],
            [one.started_us - self._skew_us - 1 for one in transfers],
            [shown_us + 1 for shown_us in saves],
        )
        times = []
        for kind in kinds:
            covered = [time_us for time_us in kind if saves[0] <= time_us <= saves[-1]]
            times += self._chance.sample(covered, min(len(covered), TIMES))
        return times

    def _check_restore(self, time_us):
        to = time_us and from_microseconds(time_us)
        with archived_state(str(self._folder), to, self._note) as state:
            items = merged(contents_of(state.file)[0])
            time_us = to_microseconds(state.time)
        what = f"the restore of {seconds_text(time_us)}"
        balances = dict.fromkeys(self._accounts, BALANCE)
        for receipt, transfer in self._transfers.items():
            if receipt not in items:
                is_due = transfer.acknowledged_us <= time_us - self._skew_us
                assert not is_due, f"{what} lacks an acknowledged transaction: {transfer}"
                continue
            is_early = transfer.started_us > time_us + self._skew_us
            assert not is_early, f"{what} has a later transaction: {transfer}"
            balances[transfer.source] -= transfer.amount
            balances[transfer.target] += transfer.amount
        # This also fails if a restored transfer has read the write of one that is not restored.
        found = {account: int(items[account][0]) for account in self._accounts}
        assert found == balances, f"{what} splits a transaction"
