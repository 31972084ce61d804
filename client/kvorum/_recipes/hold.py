"""A hold is one acquisition of a lock. This module decides which hold a caller means.

A `Lock` object that threads or tasks share can have several holds: those of readers or permits,
re-entries, and lost holds whose blocks are still running. Lists of holds are ordered oldest first.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from kvorum._io.owner import Owner
from kvorum._kv.guard import LossGuard
from kvorum._recipes.contender import Contender


@dataclass(slots=True, eq=False)
class Hold:
    """One successful `acquire` or `with`. A re-entry shares the contender of the outer hold.

    Attributes:
        is_block: Whether a `with` block or a decorated call releases the hold.
        is_released: Whether it has been released. A block's hold stays with its `Lock` until the
            block exits, so that the exit cannot release the hold of another block.
        is_disowned: Whether `owned` has reported the loss, after which a release may never come.
    """

    contender: Contender
    owner: Owner
    guard: LossGuard
    is_block: bool = False
    is_released: bool = False
    is_disowned: bool = False


def own_hold(holds: Collection[Hold], caller: Owner) -> Hold | None:
    """Return the innermost of `holds` that `caller` owns."""
    own = [hold for hold in holds if hold.owner.shares_generator(caller)]
    if not own:
        own = [
            hold
            for hold in holds
            if hold.owner.shares_thread_or_task(caller) and hold.owner.is_in_context
        ]
    # The newest hold may belong to a generator that the caller has started and suspended.
    direct = [hold for hold in own if hold.owner.generator == caller.generator]
    return (direct or own)[-1] if own else None


def inherited_hold(holds: Sequence[Hold], caller: Owner) -> Hold | None:
    """Return the hold of `caller`, or else that of the thread or task whose context it copied."""
    if own := own_hold(holds, caller):
        return own
    return next((hold for hold in reversed(holds) if hold.owner.is_in_context), None)


def presumed_hold(holds: Sequence[Hold], caller: Owner) -> Hold | None:
    """Return the hold for which `caller` presumably acts, even if it has not inherited one."""
    if inherited := inherited_hold(holds, caller):
        return inherited
    # An unknown caller may work for a holder that has lost the lock. The oldest hold is the safe
    # guess, because that caller must neither get a successor's token nor free its lock.
    claimed = [hold for hold in holds if not hold.is_disowned]
    return next(iter(claimed or holds), None)
