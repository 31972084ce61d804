"""Slows down the writers of new keys with a TTL while expiry lags.

Each new key adds to the *debt* of an account, which belongs to the writer's connection. Commands
that would add to an account with too much debt get BUSY. Two expired keys cancel the debt of one
new key, so the backlog shrinks. Accounts share this credit equally, so a bulk writer does not delay
a client that writes a few keys. A connection has one account for commands with one new key and one
for larger commands, so that neither kind can starve the other.

A cross-partition transaction cannot wait, because it holds locks in other partitions. All such
transactions share one account, whose debt makes the leader expire more keys at a time. This slows
them down too, because their next commands follow the expiries in the log.

This module only decides which commands enter the log. It never affects how they are applied.
"""

from typing import Final

from kvorum_proto.command_pb2 import BUSY, Error, Operation, Submission
from kvorum_proto.wire.rules import EXPIRY_LAG
from kvorum_server.kv.versions.mvcc import Versions

LAG_MS_MAX: Final = 1000
"""The expiry lag from which writers are slowed down, if the overdue keys fill a whole command."""

EXPIRED_PER_NEW_KEY: Final = 2

EXPIRY_STEPS_MAX: Final = 4
"""The most expiry commands in flight, apart from those that ``LeaseTable.defer`` adds. Each one
delays the commands that follow it.
"""

TRANSACTIONS: Final = (0, True)
"""The account of cross-partition transactions (see ``_debts``). No client has connection 0."""

SLOW_DOWN: Final = Error(
    code=BUSY,
    message="keys with a ttl are written faster than they expire; try again shortly",
    retry_after_ms=50,
    rule=EXPIRY_LAG,
)


class TtlPacing:
    __slots__ = ("_debt_max", "_debts", "_versions")

    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self._debts: dict[tuple[int, bool], float] = {}
        """The debt in keys, by account: (connection, whether a command has several new keys)."""
        self._debt_max = 0.0
        """The limit for all accounts together, or 0 while writers are not slowed down."""

    @property
    def is_active(self) -> bool:
        """Whether new commands must pass ``admit``."""
        return self._debt_max > 0

    @property
    def expiry_steps(self) -> int:
        """The number of full expiry commands to propose together."""
        if not self.is_active:
            return 1
        # A full command cancels a debt of `_debt_max`.
        return min(EXPIRY_STEPS_MAX, 1 + int(self._debts.get(TRANSACTIONS, 0.0) / self._debt_max))

    def update(self, lag_ms: int, due: int, due_max: int) -> None:
        """Start or stop pacing. `lag_ms` is how late the most overdue lease is. The leader is about
        to expire `due` leases, and one command expires at most `due_max`.
        """
        if lag_ms >= LAG_MS_MAX and due >= due_max:
            self._debt_max = due_max / EXPIRED_PER_NEW_KEY
        elif self.is_active:
            self._debt_max = 0.0
            self._debts.clear()

    def credit(self, expired: int) -> None:
        """Reduce the debts after an expiry of `expired` leases."""
        left = expired / EXPIRED_PER_NEW_KEY
        debts = self._debts
        # The smallest debts come first, so that their unused shares go to the others.
        ascending = sorted([(debt, account) for account, debt in debts.items()])
        for position, (debt, account) in enumerate(ascending):
            share = left / (len(ascending) - position)
            if debt <= share:
                del debts[account]
            else:
                debts[account] = debt - share
            left -= min(debt, share)

    def admit(self, submission: Submission, connection: int) -> Error | None:
        """Charge `submission` to `connection`, or return an error if the command must wait."""
        keys = self._new_keys(submission, submission.WhichOneof("command"))
        if not keys:
            return None
        holds_locks = submission.HasField("prepare") or bool(submission.decide.participants)
        account = TRANSACTIONS if holds_locks else (connection, keys > 1)
        debt = self._debts.get(account, 0.0)
        debt_max = self._debt_max / max(1, len(self._debts))
        if debt >= debt_max and not holds_locks:
            return SLOW_DOWN
        self._debts[account] = debt + keys
        return None

    def _new_keys(self, step: Submission | Operation, arm: str | None) -> int:
        """Return how many keys with a TTL `step` may add."""
        if arm in ("put", "increment"):
            write = getattr(step, arm)
            # Check only the cache, because admission must not wait for the disk. An uncached key
            # counts as new, but a key that is written often stays cached.
            is_new = write.ttl_ms != 0 and not self._versions.has_cached_lease(write.key)
            return 1 if is_new else 0
        if arm == "txn":
            return max(self._total(step.txn.success[:]), self._total(step.txn.failure[:]))
        if arm in ("prepare", "decide"):
            return self._total(getattr(step, arm).part.writes[:])
        return 0

    def _total(self, operations: list[Operation]) -> int:
        total = 0
        for operation in operations:
            total += self._new_keys(operation, operation.WhichOneof("operation"))
        return total
