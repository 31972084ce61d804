"""Track the holds of locks, and find a caller's hold. `lock.py` defines the rules and the terms.

A `Lock` object that threads or tasks share can have several holds: those of readers or permits,
re-entries, and lost holds whose blocks are still running. Lists of holds are ordered oldest first.

Only the event loop adds and removes holds, but the threads of a blocking client read and disown
them.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from types import FrameType
from weakref import ref

from kvorum._errors import KvorumError
from kvorum._io.loop_lock import LoopLock
from kvorum._io.owner import CallerVar, Owner, recorded_in_context
from kvorum._kv.guard import Loss, LossGuard
from kvorum._recipes.contender import Contender

DISOWNED_MAX = 64
"""The number of disowned holds that a client keeps. Their releases may never come."""

_seen_losses: CallerVar[frozenset["ref[Hold]"]] = CallerVar("kvorum losses", default=frozenset())
"""The lost holds for which `Lock.held` has returned False to this caller."""
_seen_free: CallerVar[tuple[bytes, int] | None] = CallerVar("kvorum free lock", default=None)
"""The `prefix` and `acquisitions` of the last lock in which `Lock.held` has found no hold."""


@dataclass(slots=True, eq=False, weakref_slot=True)
class Hold:
    """One successful `Lock.acquire` or `with`. A re-entry shares the contender of the outer hold.

    Attributes:
        is_block: Whether a `with` block or a decorated call releases the hold.
        is_released: Whether the hold has ended. A block's hold stays registered until the block
            exits, so that the exit cannot release the hold of another block.
        is_resumed: Whether the block's owner has released the lock and called `acquire` again.
        resumed_by: The caller of the last such `acquire` that got a new token.
        is_bypassed: Whether the lock may have been acquired for the block without resuming it.
        sequence: Increases with each acquisition, including one that resumes a block.
        target_lost: The `lost` event of the block's pinned copy.
        disowned_at: The value of `LockState.acquisitions` when `Lock.owned` reported the loss.
        failed_at: The value of `LockState.acquisitions` when the released block last failed to
            acquire the lock again.
        successor: The hold that a child task has acquired after a release inside the block.
        cancelled_by: The loss that had cancelled the block before a release inside the block.
    """

    lock: "LockState"
    contender: Contender
    owner: Owner
    guard: LossGuard
    is_block: bool = False
    is_released: bool = False
    is_resumed: bool = False
    resumed_by: Owner | None = None
    is_bypassed: bool = False
    sequence: int = field(default_factory=count().__next__)
    target_lost: Loss | None = None
    disowned_at: int | None = None
    failed_at: int | None = None
    successor: "Hold | None" = None
    cancelled_by: KvorumError | None = None

    @property
    def is_disowned(self) -> bool:
        return self.disowned_at is not None

    @property
    def is_from_acquire(self) -> bool:
        """Whether the hold came from `acquire`, so that other threads and tasks may release it."""
        # After a manual `__enter__` and a `release`, the block may never exit.
        return self.is_resumed or not self.is_block

    def resume(self, acquired: "Hold") -> None:
        """Continue this released block with the unregistered hold `acquired`."""
        if acquired.contender is not self.contender:
            self.resumed_by = acquired.owner
            acquired.owner.is_retired = False  # `may_postdate` needs its record in the context
        self.contender = acquired.contender
        self.guard = acquired.guard
        self.sequence = acquired.sequence
        self.is_released = self.is_bypassed = False
        self.is_resumed = True
        self.lock.released_blocks.remove(self)

    def may_postdate(self, caller: Owner) -> bool:
        """Return whether `caller` may have started under an earlier acquisition of this block."""
        if self.resumed_by is None or recorded_in_context({ref(self.resumed_by): self}):
            return False
        return not (own_hold([self], caller) or self.owner.has_delegated_to(caller))

    def record_seen_loss(self) -> None:
        alive = [reference for reference in _seen_losses.get() if reference() is not None]
        _seen_losses.set(frozenset([*alive, ref(self)]))

    def is_loss_seen(self) -> bool:
        return ref(self) in _seen_losses.get()

    def is_anonymous(self, caller: Owner) -> bool:
        """Return whether `caller` may seem related only because a pool has reused a thread."""
        return self.owner.has_left_pool() and not self.owner.shares_generator(caller)

    def is_ambiguous(self, caller: Owner) -> bool:
        """Return whether `caller`, although it runs in this hold's pool thread, may be acting for
        another hold.
        """
        return self.is_anonymous(caller) and self.lock.has_rival(self)

    def encloses(self, caller: Owner, *, is_block: bool) -> bool:
        """Return whether `caller` runs inside the function that acquired this disowned hold."""
        # Without a release, the hold lasts until the function that acquired it returns or calls
        # `acquire` again. Until then, that function's callees may be using values that were read
        # under the lock.
        # For `acquire`, the innermost function is skipped, because its new call replaces the hold.
        running = caller.functions if is_block else caller.functions[1:]
        return bool(self.owner.functions) and self.owner.functions[0] in running


@dataclass(slots=True, eq=False)
class LockState:
    """The mutable state of one `Lock` object.

    Attributes:
        prefix: The key prefix of the lock's wait queue.
        guard: The guard that successive holds share, because a program may keep its `lost` event.
        holds: The registered holds, as an ordered set.
        released_blocks: The holds of the running blocks that have released the lock.
        polling: Held by the first of the callers that wait for the release of a lost hold.
        acquisitions: The number of acquisitions so far, without re-entries.
        unmatched_releases: The releases by unrelated callers whose holds are not known yet.
    """

    prefix: bytes
    guard: LossGuard
    holds: dict[Hold, None] = field(default_factory=dict)
    released_blocks: set[Hold] = field(default_factory=set)
    polling: LoopLock = field(default_factory=LoopLock)
    acquisitions: int = 0
    unmatched_releases: int = 0

    def is_holding(self) -> bool:
        return any(not hold.is_released and hold.contender.is_held for hold in list(self.holds))

    def record_seen_free(self) -> None:
        _seen_free.set((self.prefix, self.acquisitions))

    def is_seen_free(self) -> bool:
        """Return whether `Lock.held` found no hold for this caller after the last acquisition."""
        return _seen_free.get() == (self.prefix, self.acquisitions)

    def is_guard_in_use(self) -> bool:
        return any(hold.guard is self.guard and not hold.is_released for hold in self.holds)

    def claimed(self) -> list[Hold]:
        """Return the holds for which an unrelated thread or task may be acting.

        Disowned holds count only if there are no others. Their releases may never come, so they
        would hide later holds permanently.
        """
        unreleased = [hold for hold in list(self.holds) if not hold.is_released]
        owned = [hold for hold in unreleased if not hold.is_disowned]
        return owned or unreleased

    def releasable(self) -> list[Hold]:
        """Return the holds that an unrelated thread or task may release.

        The owner of a disowned hold may have left the release to another thread, so such a hold is
        included, but only until the next acquisition. Otherwise a hold that is never released would
        absorb the release of every later hold.
        """
        holds = [hold for hold in list(self.holds) if hold.is_from_acquire and not hold.is_released]
        return [hold for hold in holds if hold.disowned_at in (None, self.acquisitions)]

    def has_rival(self, hold: Hold) -> bool:
        """Return whether a call that seems to come from `hold` may come from another holder.

        The two can be confused only if one has lost the lock and the other has not. Holders in
        different executors never share a thread, so they are not rivals.
        """
        for other in (*self.claimed(), *self.releasable()):
            is_opposite = other.contender.is_held != hold.contender.is_held
            if is_opposite and not other.owner.is_in_other_pool(hold.owner):
                return True
        return False

    def match_releases(self) -> list[Hold]:
        """Return the holds that `unmatched_releases` must have ended, and subtract their number.

        After `break_lock` or an expiry, an unmatched release may come from the lost holder or from
        its successor, and a wrong guess is unsafe. Ending the successor's hold would free a lock
        that is still in use. Ending the lost hold would let its holder see the successor's token.
        Both holds therefore stay until further releases show which of them have ended.
        """
        if not self.unmatched_releases:
            return []
        holds = self.releasable()
        if self.unmatched_releases >= len(holds):
            self.unmatched_releases = 0
            return holds
        valid = [hold for hold in holds if hold.contender.is_held]
        lost_count = len(holds) - len(valid)
        # Each lost hold can account for one release. Only the surplus must come from valid holds.
        ended = valid[: max(0, self.unmatched_releases - lost_count)]
        self.unmatched_releases -= len(ended)
        return ended


class Holds:
    """The holds of all locks of one client, indexed by the prefix of their wait queue."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, dict[ref[Owner], Hold]] = {}
        self._by_generator: dict[tuple[bytes, FrameType], list[Hold]] = {}
        self._disowned: deque[Hold] = deque()

    def add(self, hold: Hold) -> None:
        prefix = hold.lock.prefix
        hold.owner.record()
        hold.lock.holds[hold] = None
        self._by_prefix.setdefault(prefix, {})[ref(hold.owner)] = hold
        if hold.owner.generator is not None:
            self._by_generator.setdefault((prefix, hold.owner.generator), []).append(hold)
        while len(self._disowned) > DISOWNED_MAX:
            self.remove(self._disowned.popleft())

    def remove(self, hold: Hold) -> None:
        """Unregister `hold`. Idempotent."""
        if hold not in hold.lock.holds:
            return
        prefix = hold.lock.prefix
        del hold.lock.holds[hold]
        hold.lock.released_blocks.discard(hold)
        del self._by_prefix[prefix][ref(hold.owner)]
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
        if (generator := hold.owner.generator) is not None:
            self._by_generator[prefix, generator].remove(hold)
            if not self._by_generator[prefix, generator]:
                del self._by_generator[prefix, generator]
        hold.owner.retire()

    def disown(self, hold: Hold) -> None:
        """Let the owner of a lost hold acquire the lock again without a release. Thread-safe.

        The hold stays registered (see `DISOWNED_MAX`), so that a late release does not end another
        hold.
        """
        hold.disowned_at = hold.lock.acquisitions
        self._disowned.append(hold)

    def under(self, prefix: bytes) -> list[Hold]:
        return list(self._by_prefix.get(prefix, {}).values())

    def related(self, prefix: bytes, caller: Owner) -> list[Hold]:
        """Return the holds in the wait queue `prefix` that `caller` owns or has inherited."""
        holds = recorded_in_context(self._by_prefix.get(prefix, {}))
        # A generator's hold follows the generator, not the pool thread that acquired the hold.
        holds = [
            hold for hold in holds if not (hold.owner.generator and hold.owner.has_left_pool())
        ]
        if caller.generator is None:
            return holds
        others = [hold for hold in holds if not hold.owner.shares_generator(caller)]
        return others + self._by_generator.get((prefix, caller.generator), [])


def own_hold(related: Sequence[Hold], caller: Owner) -> Hold | None:
    """Return the innermost hold that `caller` owns. `related` must come from `Holds.related`."""
    own = [
        hold
        for hold in reversed(related)
        if hold.owner.shares_generator(caller) or hold.owner.shares_thread_or_task(caller)
    ]

    def rank(hold: Hold) -> tuple[bool, bool]:
        # Prefer a hold that is not disowned, and then one of the caller's own generator: the newest
        # hold may belong to another generator that the caller has started and suspended.
        return not hold.is_disowned, hold.owner.generator is caller.generator

    return max(own, key=rank, default=None)


def inherited_hold(related: Sequence[Hold], caller: Owner) -> Hold | None:
    """Return the hold of `caller`, or else that of the thread or task whose context it copied."""
    return own_hold(related, caller) or next(reversed(related), None)
