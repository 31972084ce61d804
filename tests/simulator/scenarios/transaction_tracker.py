"""Runs the transactions of a scenario and tracks their outcomes.

A commit succeeds, fails or has an unknown outcome, for example after a lost response, a
cancellation or a crash. At the end of the scenario, ``settle`` asks the cluster for the unknown
outcomes.

In some runs, the cluster retains outcomes too briefly for that. Each writing transaction then
writes a unique *receipt* key, which exists only if the transaction committed. ``settle`` uses the
receipts to resolve the unknown outcomes and to verify the reported ones.

Transactions are most vulnerable while they commit, so the tracker calls
``ScenarioRun.maybe_inject_fault`` just before each commit.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, get_args

from kvorum._client import AsyncClient
from kvorum._errors import InvalidRequest, KvorumError, UnknownOutcome
from kvorum._transactions.commit import Protocol
from kvorum._transactions.transactions import Transaction
from tests.simulator.checks.checkers import require
from tests.simulator.checks.linearizability import NEVER
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

PROTOCOLS: tuple[Protocol, ...] = get_args(Protocol)
Outcome = Literal["committed", "aborted", "unknown"]
RETRY_SECONDS = 0.1
LONG_TIMEOUT_SECONDS = 5.0
PAUSE_SECONDS_MAX = 0.5
"""The longest random pause, which spreads out attempts so that all eventually succeed."""


@dataclass(slots=True)
class TrackedTransaction:
    """One transaction, with its time interval and outcome as its process observed them."""

    process: str
    transaction: Transaction
    begin: int
    end: int = NEVER
    outcome: Outcome = "aborted"
    receipt: str = ""


class TransactionTracker:
    """The transactions of one scenario run."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._maybe_inject_fault = run.maybe_inject_fault
        self._scheduler = run.setup.scheduler
        self._takes_receipts = run.load.short_retention
        self._all: list[TrackedTransaction] = []

    async def make(
        self,
        kv: AsyncClient,
        process: Process,
        act: Callable[[TrackedTransaction], Awaitable[None]],
        *,
        retry: bool = False,
    ) -> TrackedTransaction:
        """Run a function in a transaction and commit it, with retries if `retry` is set.

        Library errors are propagated.
        """
        tried: list[TrackedTransaction] = []

        async def attempt(transaction: Transaction) -> None:
            if tried:
                tried[-1].outcome = "aborted"
            tracked = TrackedTransaction(process.name, transaction, self._scheduler.now)
            tried.append(tracked)
            self._all.append(tracked)
            receipt = f"receipt/{len(self._all)}"
            await act(tracked)
            if self._takes_receipts and transaction._parts.writes:
                tracked.receipt = receipt
                transaction.put(tracked.receipt, process.name)
            tracked.outcome = "unknown"
            self._maybe_inject_fault(process, counts_time=False)

        timeout = None
        if process.faults_stopped:
            timeout = LONG_TIMEOUT_SECONDS
            await asyncio.sleep(self._generator.random() * PAUSE_SECONDS_MAX)
        protocol = self._generator.choice(PROTOCOLS)
        try:
            if retry:
                await kv.run_transaction(attempt, protocol=protocol, timeout=timeout)
            else:
                async with kv.transaction(protocol=protocol, timeout=timeout) as transaction:
                    await attempt(transaction)
        except UnknownOutcome:
            raise
        except KvorumError:
            tried[-1].outcome = "aborted"
            raise
        tried[-1].outcome, tried[-1].end = "committed", self._scheduler.now
        return tried[-1]

    async def settle(self, kv: AsyncClient) -> None:
        """Resolve all unknown outcomes by querying the cluster."""
        for tracked in self._all:
            if tracked.receipt:
                has_receipt = await kv.get(tracked.receipt) is not None
                found: Outcome = "committed" if has_receipt else "aborted"
                reported = tracked.outcome
                require(
                    reported in (found, "unknown"),
                    f"{tracked.process} received the outcome {reported}, but the actual outcome is "
                    f"{found}",
                )
                tracked.outcome = found
            if tracked.outcome != "unknown":
                continue
            try:
                name = tracked.transaction.id
            except InvalidRequest:  # It was never sent, or it was empty.
                tracked.outcome = "aborted"
                continue
            while (outcome := await kv.transaction_outcome(name)) == "pending":
                await asyncio.sleep(RETRY_SECONDS)
            require(
                outcome != "unknown", f"the cluster no longer has the outcome of transaction {name}"
            )
            tracked.outcome = outcome
