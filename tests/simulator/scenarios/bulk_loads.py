"""The bulk loads of ``holding.py``. A writer may have to wait, but none of its calls may fail."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from kvorum import Put
from kvorum._client import AsyncClient
from tests.simulator.clients.process import Process

TIMEOUT = 600.0
"""The deadline of a call in seconds. It includes the wait behind the writer's other calls."""

TRANSACTION_TIMEOUT = 50.0
"""The same for a transaction, whose duration ``transaction_ms_max`` limits."""

SHORT_TTL, LONG_TTL = 15.0, 3600.0
"""The TTLs of keys that expire during a run, and of keys that outlast it."""

ATOMIC_PARTS = 4
"""The ranges into which an atomic delete is split, because it is limited to a hundred times
``range_keys_max``.
"""

KINDS = ("txns", "puts", "range deletes", "transactions")


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkLoad:
    """The work of one writer: `batches` times `batch_keys` keys."""

    kind: str
    prefixes: tuple[str, ...]
    """The prefixes of the keys, each with a hash tag. A transaction uses all of them, and the
    batches of the other kinds use them in turn.
    """
    batches: int
    batch_keys: int
    concurrency: int
    """The number of batches in flight."""
    ttl: float | None

    async def run(self, process: Process) -> None:
        """Write the keys, and check their number."""
        async with process.client(timeout=TIMEOUT) as kv:
            write = {"puts": self._put, "transactions": self._transact}.get(self.kind, self._txn)
            await self._for_each_batch(kv, write)
            if self.kind == "range deletes":
                await self._delete_all(kv, is_atomic=process.generator.random() < 0.5)
            process.completed += self.batches
            process.note(f"has finished its {self.kind}")
            if self.ttl != SHORT_TTL:
                found = sum([await kv.count(prefix=prefix) for prefix in self.prefixes])
                expected = 0 if self.kind == "range deletes" else self.batches * self.batch_keys
                process.require(found == expected, f"{self} left {found} keys, not {expected}")

    async def _for_each_batch(
        self, kv: AsyncClient, act: Callable[[AsyncClient, int], Awaitable[None]]
    ) -> None:
        remaining = iter(range(self.batches))

        async def work() -> None:
            for batch in remaining:
                await act(kv, batch)

        await asyncio.gather(*(work() for _ in range(self.concurrency)))

    def _prefix(self, batch: int, shift: int = 0) -> str:
        prefix = self.prefixes[(batch + shift) % len(self.prefixes)]
        return f"{prefix}{batch % ATOMIC_PARTS}/{batch}/"

    def _keys(self, batch: int) -> list[str]:
        return [f"{self._prefix(batch)}{number}" for number in range(self.batch_keys)]

    async def _txn(self, kv: AsyncClient, batch: int) -> None:
        await kv.txn(then=[Put(key, "bulk", ttl=self.ttl) for key in self._keys(batch)])

    async def _put(self, kv: AsyncClient, batch: int) -> None:
        if self.ttl is None:
            await kv.put_many(dict.fromkeys(self._keys(batch), "bulk"))
        else:
            await asyncio.gather(*(kv.put(key, "bulk", ttl=self.ttl) for key in self._keys(batch)))

    async def _transact(self, kv: AsyncClient, batch: int) -> None:
        async def put_keys(transaction) -> None:
            for number in range(self.batch_keys):
                transaction.put(f"{self._prefix(batch, number)}{number}", "bulk", ttl=self.ttl)

        await kv.run_transaction(put_keys, timeout=TRANSACTION_TIMEOUT)

    async def _delete(self, kv: AsyncClient, batch: int) -> None:
        await kv.delete_range(prefix=self._prefix(batch))

    async def _delete_all(self, kv: AsyncClient, *, is_atomic: bool) -> None:
        if is_atomic:
            for prefix, part in itertools.product(self.prefixes, range(ATOMIC_PARTS)):
                await kv.delete_range(prefix=f"{prefix}{part}/", atomic=True)
        else:
            await self._for_each_batch(kv, self._delete)
