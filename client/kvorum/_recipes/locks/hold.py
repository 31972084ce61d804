"""The state of acquired locks. `ownership` decides which hold a call means.

Lists of holds are ordered oldest first. Only the event loop adds and removes holds, but the threads
of a blocking client read and disown them.
"""

import asyncio
from collections import deque
from dataclasses import dataclass, field
from weakref import ref

from kvorum._errors import KvorumError
from kvorum._kv.guard import Loss, LossGuard
from kvorum._recipes.contender import Contender
from kvorum._recipes.locks.owner import Owner, current_task, recorded_in_context

DISOWNED_MAX = 64
"""The number of disowned holds that a client keeps. Their releases may never come."""


@dataclass(slots=True, eq=False, weakref_slot=True)
class Hold:
    """One successful `Lock.acquire` or `with`. A re-entry shares the contender of the outer hold.

    A lost hold is *disowned* once `Lock.owned` has reported the loss to its owner. The owner then
    need not release it, because `if lock.owned: lock.release()` skips that release.

    Attributes:
        block: The running block that ends this hold when it exits.
        disowned_at: The value of `LockState.acquisitions` when the hold was disowned.
    """

    lock: "LockState"
    contender: Contender
    owner: Owner
    guard: LossGuard
    block: "Block | None" = None
    is_released: bool = False
    disowned_at: int | None = None

    @property
    def is_valid(self) -> bool:
        return not self.is_released and self.contender.is_held

    @property
    def is_disowned(self) -> bool:
        return self.disowned_at is not None

    @property
    def entered(self) -> "Block | None":
        """The running block whose entry has acquired this hold. None for `Lock.acquire`."""
        block = self.block
        return block if block is not None and block.entry is self else None


class Block:
    """A `with` statement or decorated call, or a *manual* entry such as that of an `ExitStack`.

    A block that releases the lock continues with its next acquisition, so `hold` can change.
    """

    __slots__ = ("_cancelled_by", "_guard", "entry", "hold", "is_manual", "lost")

    def __init__(self, entry: Hold, lost: Loss, *, is_manual: bool) -> None:
        self.entry = entry
        """The first hold. It stays registered until the exit, so that contexts find the block."""
        self.is_manual = is_manual
        self.lost = lost
        """The event of the block's target, which acquisitions outside the block do not clear."""
        self._cancelled_by: KvorumError | None = None
        self._guard: LossGuard | None = None
        self.continue_with(entry)

    @property
    def is_running(self) -> bool:
        return self.entry.block is self

    def continue_with(self, hold: Hold, task: asyncio.Task[object] | None = None) -> None:
        """End `hold` on exit. `task` runs the block, and defaults to the current task."""
        assert self._guard is None, "a block has one hold at a time"
        assert hold.block is None, "a hold has one block"
        self.hold = hold
        hold.block = self
        hold.contender.report_to(self.lost)
        self._guard = hold.guard
        self._guard.enter(task)

    def suspend(self) -> None:
        """Stop guarding the block, because its hold was released."""
        if self._guard is not None:
            # A release does not report a loss, but the block may still exit with its cancellation.
            self._cancelled_by = self._guard.exit(asyncio.CancelledError()) or self._cancelled_by
            self._guard = None

    def exit(self, error: BaseException | None) -> KvorumError | None:
        """End the block but not its hold, and return the exception to raise for a loss."""
        earlier_loss = self._cancelled_by if _is_withdrawn_cancellation(error) else None
        guard, self._guard = self._guard, None
        self.entry.block = self.hold.block = None
        return (guard and guard.exit(error)) or earlier_loss


def _is_withdrawn_cancellation(error: BaseException | None) -> bool:
    """Return whether `error` is a `CancelledError` although no cancellation is pending."""
    if not isinstance(error, asyncio.CancelledError):
        return False
    task = current_task()
    return task is not None and not task.cancelling()


@dataclass(slots=True, eq=False, weakref_slot=True)
class Statement:
    """One execution of an `async with` statement. `block` is set when it has entered the lock."""

    task: asyncio.Task[object] | None
    block: Block | None = None


class Statements:
    """Passes a statement from its lookup of `__aexit__` to `__aenter__` (see `ExitOfBlock`)."""

    __slots__ = ("_expected",)

    def __init__(self) -> None:
        self._expected: ref[Statement] | None = None

    def expect(self) -> Statement:
        statement = Statement(current_task())
        # The reference is weak, so that a lookup without an entry, as by `hasattr`, has no effect.
        self._expected = ref(statement)
        return statement

    def take(self) -> Statement | None:
        """Return the statement that is entering the lock, or None for a manual entry."""
        expected, self._expected = self._expected, None
        statement = None if expected is None else expected()
        # Another task may have looked up the exit for a call that has not started, as in `shield`.
        return statement if statement is not None and statement.task is current_task() else None


@dataclass(slots=True, eq=False)
class LockState:
    """The mutable state that a `Lock` object shares with the targets of its blocks.

    Attributes:
        prefix: The key prefix of the lock's wait queue.
        guard: The guard that successive holds share, because a program may keep its `lost` event.
        holds: The registered holds, as an ordered set.
        acquisitions: The number of acquisitions so far, without re-entries.
        ambiguous_releases: For each hold that may have been released, the number of ambiguous
            releases since its acquisition.
    """

    prefix: bytes
    guard: LossGuard
    holds: dict[Hold, None] = field(default_factory=dict)
    acquisitions: int = 0
    ambiguous_releases: dict[Hold, int] = field(default_factory=dict)

    def is_holding(self) -> bool:
        return bool(self.holds) and any(hold.is_valid for hold in list(self.holds))

    def is_guard_in_use(self) -> bool:
        return any(hold.guard is self.guard and not hold.is_released for hold in self.holds)

    def unreleased(self) -> list[Hold]:
        return [hold for hold in list(self.holds) if not hold.is_released]

    def claimed(self) -> list[Hold]:
        """Return the unreleased holds, but the disowned ones only if there are no others."""
        holds = self.unreleased()
        return [hold for hold in holds if not hold.is_disowned] or holds

    def awaiting_release(self) -> list[Hold]:
        """Return the holds for which a call of `Lock.release` is expected.

        The owner of a disowned hold may have left the release to another thread, so such a hold is
        included, but only until the next acquisition. Otherwise a hold that is never released would
        make every later release ambiguous.
        """
        return [
            hold
            for hold in self.unreleased()
            if hold.entered is None
            and (hold.disowned_at in (None, self.acquisitions) or hold in self.ambiguous_releases)
        ]


class Holds:
    """The holds of all locks of one client, indexed by the prefix of their wait queue."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, dict[ref[Owner], Hold]] = {}
        self._disowned: deque[Hold] = deque()

    def add(self, hold: Hold) -> None:
        hold.owner.record()
        hold.lock.holds[hold] = None
        self._by_prefix.setdefault(hold.lock.prefix, {})[ref(hold.owner)] = hold

    def remove(self, hold: Hold) -> None:
        prefix = hold.lock.prefix
        del hold.lock.holds[hold]
        hold.lock.ambiguous_releases.pop(hold, None)
        del self._by_prefix[prefix][ref(hold.owner)]
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
        hold.owner.retire()

    def disown(self, hold: Hold) -> None:
        """Disown `hold`, which stays registered so that a late release does not end another."""
        hold.disowned_at = hold.lock.acquisitions
        self._disowned.append(hold)

    def was_disowned(self, prefix: bytes, token: int) -> bool:
        holds = list(self._disowned)
        return any(one.lock.prefix == prefix and one.contender.token == token for one in holds)

    def pop_excess_disowned(self) -> list[Hold]:
        """Return the unreleased holds that `DISOWNED_MAX` later holds have displaced."""
        excess = [self._disowned.popleft() for _ in range(len(self._disowned) - DISOWNED_MAX)]
        return [hold for hold in excess if not hold.is_released]

    def has_any(self, prefix: bytes) -> bool:
        return prefix in self._by_prefix

    def under(self, prefix: bytes) -> list[Hold]:
        return list(self._by_prefix.get(prefix, {}).values())

    def in_context(self, prefix: bytes) -> list[Hold]:
        """Return the holds in the wait queue `prefix` that the current context has recorded."""
        holds = self._by_prefix.get(prefix)
        return recorded_in_context(holds) if holds else []
