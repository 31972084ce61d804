"""Bugs that the lock model must detect. Each function patches one into the client."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from kvorum._recipes.locks import wait_queue
from kvorum._recipes.locks.lock import Lock
from kvorum._recipes.locks.ownership import Ownership
from kvorum._transactions.methods import TransactionMethods


def take_any_deletion_for_handover(patch):
    """A waiter acquires the lock when the key ahead is deleted, even if that was a waiter's."""
    original = wait_queue.until_handover

    async def until_handover(*arguments):
        await original(*arguments)
        return True

    patch.setattr(wait_queue, "until_handover", until_handover)


def let_child_reenter(patch):
    """A child task re-enters the reentrant lock of its parent."""

    def own_under(self, prefix, caller, *, reentrant):
        holds = self._holds.in_context(prefix) if reentrant else []
        inherited = next((hold for hold in holds if hold.is_valid), None)
        return original(self, prefix, caller, reentrant=reentrant) or inherited

    original = Ownership.own_under
    patch.setattr(Ownership, "own_under", own_under)


def let_child_own(patch):
    """`owned` is true in a child task."""
    patch.setattr(Ownership, "own", Ownership._in_context)


def lend_fence_to_everyone(patch):
    """A caller without a hold writes with the fence of the current holder."""
    patch.setattr(Ownership, "for_fence", Ownership.described)


def ignore_holding_in_transaction(patch):
    """A transaction commits without checking `holding`."""
    patch.setattr(TransactionMethods, "_fences_or_loss", lambda self, holding: ((), None))


def exit_newest_block(patch):
    """An exit ends the object's newest block instead of its own."""
    original = Lock._exit_block

    def exit_block(self, block, error):
        blocks = [hold.entered for hold in self._state.holds if hold.entered]
        return original(self, blocks[-1] if blocks else block, error)

    patch.setattr(Lock, "_exit_block", exit_block)


def exit_without_reporting_loss(patch):
    """A block whose lock was lost exits normally."""
    original = Lock._exit_block

    async def exit_block(self, block, error):
        await original(self, block, error)

    patch.setattr(Lock, "_exit_block", exit_block)


def ignore_token_of_release(patch):
    """`release(token)` checks that the token exists, but ends the oldest hold."""
    original = Ownership.with_token

    def with_token(self, token):
        return original(self, token).lock.unreleased()[0]

    patch.setattr(Ownership, "with_token", with_token)


def release_oldest_if_ambiguous(patch):
    """An ambiguous release warns, but ends the oldest hold immediately."""

    async def release_one_of(self, candidates):
        if len(candidates) > 1:
            self._ownership.count_release(candidates)
        if candidates:
            await self._release(candidates[0])

    patch.setattr(Lock, "_release_one_of", release_one_of)


def free_lock_after_reentry(patch):
    """The release of a re-entry frees the lock."""

    async def leave(self, ended):
        for hold in ended:
            await hold.contender.leave()

    patch.setattr(Lock, "_leave", leave)


def let_bystander_release_block(patch):
    """`release()` ends the hold of a `with` statement in an unrelated thread or task."""
    original = Ownership.for_release

    def for_release(self):
        holds = self._lock.unreleased()
        return holds if len(holds) == 1 else original(self)

    patch.setattr(Ownership, "for_release", for_release)


@dataclass(frozen=True)
class Mutant:
    """A bug, and a seed whose program fails with `violation` because of it.

    A change to the steps changes all programs. `python -m tests.lock_model --only model --mutant
    NAME --minutes 1` then lists other seeds.
    """

    plant: Callable[[pytest.MonkeyPatch], None]
    seed: int
    violation: str

    @property
    def name(self):
        return self.plant.__name__


MUTANTS = (
    Mutant(take_any_deletion_for_handover, 2, "a caller enters out of turn"),
    Mutant(let_child_reenter, 14, "a child re-enters the lock of its parent"),
    Mutant(let_child_own, 0, "a child owns the lock of its parent"),
    Mutant(lend_fence_to_everyone, 1, "a late helper can write"),
    Mutant(ignore_holding_in_transaction, 0, "a lost holder can write"),
    Mutant(exit_newest_block, 4, "a block does not report its loss"),
    Mutant(exit_without_reporting_loss, 1, "a block does not report its loss"),
    Mutant(ignore_token_of_release, 16, "a release ends the hold of another token"),
    Mutant(release_oldest_if_ambiguous, 4, "an ambiguous release ends a hold"),
    Mutant(free_lock_after_reentry, 3, "a held lock was freed"),
    Mutant(let_bystander_release_block, 3, "a bystander releases a block"),
)
