"""The rules of lock ownership.

A *hold* is one acquisition. Threads and tasks can share a `Lock` object, so it can have several
holds: permits, read locks, re-entries, and lost holds whose code is still running. The first rule
that applies decides which hold a call means.

1. A `with` statement or a decorated call ends its own hold. Its *target*, the value after `as`,
   stands for that hold in every thread and task.
2. `release(token)` ends the hold with that token.
3. Any other call means the latest hold in its `contextvars` context, which a child task inherits.
   Only the thread or task that acquired a hold *owns* it. The owner of a reentrant lock may
   re-enter it through any object of the same name. An owned hold comes before an inherited one,
   and `release()` ends an `acquire()` before a block.
4. Without such a hold, a call means the object's only hold. If there are several, the properties
   describe a lost one, or else the oldest. A `release()` is then *ambiguous*: it warns, and is
   only counted. The holds end when as many releases have arrived. If some of them are lost, their
   releases may never come, so the valid ones are reported as lost too, and left to expire.

The rules ensure that a caller whose hold was lost neither writes with the fence of its successor,
nor ends the successor's hold unnoticed. Rule 4 therefore has two limits. It does not end a `with`
statement's hold. It gives a fence only for the object's first acquisition, because the caller may
be left over from an earlier hold.

A *manual* block is entered without a statement, for example by an `ExitStack`. Rules 3 and 4 find
it for its exit. A lost hold stays until it is released, or until `owned` has reported the loss and
its owner has acquired the lock again.

`inferences` lists the six exceptions that programs written for earlier releases need.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvorum._errors import InvalidRequest, LockLost
from kvorum._io.user_warning import warn_application
from kvorum._recipes.contender import Contender
from kvorum._recipes.locks.hold import Block, Hold, Holds, LockState
from kvorum._recipes.locks.inferences import Inferences
from kvorum._recipes.locks.owner import Owner

REMEDY = "keep the token that acquire() returns, and call release(token)"
"""How a program avoids the warnings of rule 4."""


class _Related(NamedTuple):
    """The holds that rule 3 offers to one caller. In each list, the last has priority."""

    own: list[Hold]
    inherited: list[Hold]


class Ownership:
    """Applies the rules to the calls of one `Lock` object, which `name` describes in messages."""

    __slots__ = ("_acquired", "_holds", "_inferences", "_lock", "_name", "target")

    def __init__(
        self,
        holds: Holds,
        inferences: Inferences,
        lock: LockState,
        name: str,
        target: Block | None = None,
    ) -> None:
        self._holds = holds
        self._inferences = inferences
        self._lock = lock
        self._name = name
        self.target = target
        """The block whose target the `Lock` object is, if any."""
        self._acquired: Contender | None = None
        """The contender that a helper has last acquired through the target."""

    def for_target(self, block: Block) -> "Ownership":
        return Ownership(self._holds, self._inferences, self._lock, self._name, block)

    def not_held(self) -> InvalidRequest:
        return InvalidRequest(f"{self._name} is not held; acquire it first")

    # --- Properties ---

    def described(self) -> Hold | None:
        """Return the hold that `held`, `token` and similar properties describe."""
        if self.target is not None:
            return _latest(self._visible(self._lock.unreleased()))
        if hold := self._in_context():
            return hold
        holds = self._lock.claimed()
        lost = [hold for hold in holds if not hold.is_valid]
        return next(iter(lost or holds), None)

    def own(self) -> Hold | None:
        """Return the hold that the caller owns, which may be lost."""
        return _latest(self._related(Owner.of_caller()).own)

    def warn_if_acquired_for_caller(self) -> None:
        """Warn a caller that owns no hold if it may believe otherwise, and skip its release."""
        caller = Owner.of_caller()
        inherited = self._in_context()
        for hold in self._visible(self._lock.awaiting_release()):
            if inherited not in (None, hold):
                continue
            is_offloaded = caller.is_task and not hold.owner.is_task
            if hold.is_valid and (is_offloaded or self._inferences.has_returned(hold)):
                warn_application(
                    f"'owned' is false for {self._name}, because another thread or task acquired "
                    f"it, as in asyncio.to_thread or wait_for; if that was for this code, {REMEDY}"
                )
                return

    def warn_if_hiding(self, lost: Hold) -> None:
        """Warn if `held` is false only because rule 4 has chosen a hold that seems forgotten."""
        if self.target is not None or not self._lock.is_holding():
            return
        is_forgotten = self._inferences.has_returned(lost) and not self._inferences.has_block(lost)
        if is_forgotten and not self._in_context():
            warn_application(
                f"{self._name} has several acquisitions, and one was lost but not released, so "
                f"'held' is false although this process holds it; {REMEDY} even after a loss"
            )

    def for_fence(self) -> Hold | None:
        """Return the hold with which the caller may write, or None if there is no hold.

        Raise `LockLost` if the caller may be left over from an earlier hold.
        """
        # After a release inside the block, a holder of the target may be left over too.
        target = self.target
        if target is not None and self._contender_of(target) is target.entry.contender:
            return self.described()
        if hold := self._in_context(is_for_write=True):
            return hold
        holds = self._visible(self._lock.claimed())
        if not holds or self._lock.acquisitions == 1:
            return _latest(holds)
        hold = holds[0]
        remedy = "let it pass lock.fence, or the value after 'as' in its 'with' statement"
        if len(holds) > 1 or not self._inferences.is_in_thread_of(hold):
            raise LockLost(
                f"{self._name} is held by another thread or task, so nothing was written; to write "
                f"for that holder, {remedy}"
            )
        warn_application(
            f"this thread acquired {self._name} in another context, possibly for another request; "
            f"to write for the right holder, {remedy}"
        )
        return hold

    # --- Acquiring ---

    def own_under(self, prefix: bytes, caller: Owner, *, reentrant: bool) -> Hold | None:
        """Return the hold that `caller` owns in the wait queue `prefix`, through any object."""
        if not self._holds.has_any(prefix):
            return None
        inferences = self._inferences
        # A pool's thread may now serve another caller, but a reentrant lock stays with its thread.
        is_ignored = inferences.has_left_with_generator if reentrant else inferences.has_left_pool
        own = self._recorded(prefix, caller, is_ignored).own
        return _latest([hold for hold in own if not hold.is_released])

    def disowned_by(self, caller: Owner) -> list[Hold]:
        return [hold for hold in self._related(caller).own if hold.is_disowned]

    def released_block(self, caller: Owner) -> Block | None:
        """Return the innermost running block around `caller` that has released the lock."""
        related = self._blocks(caller)
        target = [self.target] if self.target is not None and self.target.is_running else []
        for block in reversed([*target, *related]):
            if block.hold.is_released:
                return block
        return None

    def update_target(self, hold: Hold) -> None:
        """Make a target a shared object, unless it can stand for its new `hold` alone."""
        block = self.target
        if block is None:
            return
        earlier = self._acquired
        if earlier is not None and earlier is not hold.contender and earlier.depth:
            self.target = None
        elif self._inferences.offered_to(block) is hold:
            self._acquired = hold.contender
        elif block.hold.contender is not hold.contender:
            self.target = None

    # --- Releasing ---

    def with_token(self, token: int) -> Hold | None:
        """Return the hold that `release(token)` ends, or None if a loss has ended it already."""
        holds = [hold for hold in self._lock.unreleased() if hold.contender.token == token]
        if not holds:  # another object of the same name may have acquired it
            others = self._holds.under(self._lock.prefix)
            holds = [one for one in others if one.contender.token == token and not one.is_released]
        if holds:
            return _next_to_release(holds)
        if self._holds.was_disowned(self._lock.prefix, token):
            return None
        raise InvalidRequest(
            f"{self._name} has no acquisition with the token {token} in this client; pass the "
            "result of acquire(), and release it only once"
        )

    def for_release(self) -> list[Hold]:
        """Return the hold that `release()` ends, or all candidates if the call is ambiguous."""
        related = self._related(Owner.of_caller())
        if holds := related.own or related.inherited:
            return [_next_to_release(holds)]
        holds = self._visible(self._lock.awaiting_release())
        if len({hold.contender for hold in holds}) > 1:
            return holds
        if holds:
            return holds[-1:]
        holds = self._visible(self._lock.claimed())
        if not holds:
            raise self.not_held()
        is_manual = all(hold.entered is not None and hold.entered.is_manual for hold in holds)
        is_unambiguous = len({hold.contender for hold in holds}) == 1
        if self.target is not None or (is_manual and is_unambiguous):
            return holds[-1:]
        if any(hold.is_valid for hold in holds):
            raise InvalidRequest(
                f"{self._name} is held by a 'with' block of another thread or task, which will "
                "release it; call release() only after a successful acquire()"
            )
        return []  # releasing a lost lock is not an error

    def for_manual_exit(self) -> Block | None:
        """Return the block that a manual exit ends, or None if the exit counts as a release.

        It does so if it is ambiguous, or follows `acquire()`, as with `ExitStack.push`.
        """
        blocks = self._manual_blocks()
        if block := self._inferences.block_of_stack(blocks):
            return block
        caller = Owner.of_caller()
        related = [block for block in self._blocks(caller) if block.is_manual]
        if related and related[-1].entry.owner.is_same(caller):
            return related[-1]
        if any(not hold.is_disowned for hold in self._related(caller).own):
            return None
        if related:
            return related[-1]
        if self.target is not None:
            return self.target if self.target in blocks else None
        holding = [block for block in blocks if not block.hold.is_released]
        holding = self._inferences.without_stack(holding) or holding
        # After an ambiguous exit, this exit may belong to a block that was closed then.
        if len({block.hold.contender for block in holding}) > 1 or self._lock.ambiguous_releases:
            return None
        return (holding or blocks)[-1] if blocks else None

    def ambiguous_blocks(self) -> list[Block]:
        """Return the blocks to which a manual exit may belong that counts as a release."""
        if self.target is not None or self._in_context():
            return []
        return [block for block in self._manual_blocks() if not block.hold.is_released]

    def _manual_blocks(self) -> list[Block]:
        entered = [hold.entered for hold in self._lock.holds]
        return [block for block in entered if block is not None and block.is_manual]

    def count_release(self, candidates: list[Hold]) -> None:
        """Count an ambiguous release, which belongs to one of `candidates`."""
        if any(hold.is_valid for hold in candidates):
            warn_application(
                f"{self._name} has several acquisitions, and none belongs to this thread or task, "
                f"so none is released until all are; {REMEDY}"
            )
        lock = self._lock
        counts = lock.ambiguous_releases
        for hold in candidates:
            if hold not in counts:
                hold.contender.on_loss(
                    lambda reason: _expire_released(lock.awaiting_release(), counts)
                )
            counts[hold] = counts.get(hold, 0) + 1

    # --- Rules 1 and 3 ---

    def _contender_of(self, target: Block) -> Contender:
        """Return the contender for which the target of a block stands."""
        if not target.hold.is_released:
            return target.hold.contender
        if self._acquired is not None and self._acquired.depth:
            return self._acquired
        return (self._inferences.offered_to(target) or target.hold).contender

    def _visible(self, holds: list[Hold]) -> list[Hold]:
        """Return `holds`, but for a target only its own hold and the re-entries of that hold."""
        if self.target is None:
            return holds
        contender = self._contender_of(self.target)
        return [hold for hold in holds if hold.contender is contender]

    def _in_context(self, *, is_for_write: bool = False) -> Hold | None:
        related = self._related(Owner.of_caller(), is_for_write=is_for_write)
        return _latest(related.own or related.inherited)

    def _related(self, caller: Owner, *, is_for_write: bool = False) -> _Related:
        """Return the unreleased holds of this object that `caller` owns or has inherited."""
        own, inherited = self._recorded(self._lock.prefix, caller, self._inferences.is_misleading)
        # A child may have started before the block released the lock, so it must not write with a
        # hold that has passed to the block since.
        for hold in own if is_for_write else inherited + own:
            block = hold.entered
            if block is not None and (passed := self._inferences.passed_to(block)):
                inherited.append(passed)
        return _Related(self._select(own), self._select(inherited))

    def _select(self, holds: list[Hold]) -> list[Hold]:
        holds = [hold for hold in holds if hold.lock is self._lock and not hold.is_released]
        return self._visible(holds)

    def _blocks(self, caller: Owner) -> list[Block]:
        """Return the running blocks of this object around `caller`, with its own blocks last."""
        own, inherited = self._recorded(self._lock.prefix, caller, self._inferences.is_misleading)
        entered = [hold.entered for hold in (*inherited, *own) if hold.lock is self._lock]
        return [block for block in entered if block is not None]

    def _recorded(
        self, prefix: bytes, caller: Owner, is_ignored: Callable[[Hold], bool]
    ) -> _Related:
        """Return the registered holds of `caller` in the wait queue `prefix`, of all objects."""
        of_generator = self._inferences.of_generator(prefix)
        suspended, own, inherited = [], [], []
        for hold in self._holds.in_context(prefix):
            if hold in of_generator or is_ignored(hold):
                continue
            if not hold.owner.is_same(caller):
                inherited.append(hold)
            elif self._inferences.has_generator(hold):  # the caller has suspended the generator
                suspended.append(hold)
            else:
                own.append(hold)
        return _Related(suspended + own + of_generator, inherited)


def settle_releases(lock: LockState) -> list[Hold]:
    """Return the holds that the ambiguous releases have certainly ended."""
    counts = lock.ambiguous_releases
    if not counts:
        return []
    holds = lock.awaiting_release()
    # The oldest hold has been a candidate for every release that is still unmatched. Those that
    # arrived before a later hold was acquired belong to the holds before it.
    since = [*(counts.get(hold, 0) for hold in holds), 0]
    ended = max(size for size, later in enumerate(since) if since[0] - later >= size)
    _expire_released(holds[ended:], counts)
    return holds[:ended]


def _expire_released(holds: list[Hold], counts: dict[Hold, int]) -> None:
    """Let the valid holds expire if the ambiguous releases may all have been theirs.

    Their holders may still be running, so the leases must not be revoked. They must not be
    renewed either, because a lost holder can hang and never add its own release.
    """
    valid = [hold for hold in holds if hold.is_valid]
    if valid and valid[-1] in counts and counts.get(valid[0], 0) >= len(valid):
        for hold in valid:
            hold.contender.let_expire("a release() without a token may have been meant for it")


def _latest(holds: list[Hold]) -> Hold | None:
    """Return the latest of `holds`, but a disowned one only if there is no other."""
    for hold in reversed(holds):
        if not hold.is_disowned:
            return hold
    return holds[-1] if holds else None


def _next_to_release(holds: list[Hold]) -> Hold:
    """Return the latest hold that came from `acquire`, or else the latest of `holds`."""
    acquired = [hold for hold in holds if hold.entered is None and not hold.is_disowned]
    hold = _latest(acquired or holds)
    assert hold is not None, "`holds` is not empty"
    return hold
