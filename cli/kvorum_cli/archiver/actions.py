"""Decide what an archiver stores next."""

from enum import Enum, auto

from kvorum_cli.archiver.tail import NewBase, Tail


class Action(Enum):
    SAVE_IDLE_STEP = auto()
    SAVE_BASE = auto()
    SAVE_CHANGES = auto()


def next_action(tail: Tail, new: NewBase | None, *, has_idle_step: bool) -> Action:
    """Return what must be stored first to continue `tail`. No segment names the base `new` yet."""
    if not tail.problem:
        return Action.SAVE_CHANGES
    # A gap follows, and would start at the last stored segment. The idle step proves that nothing
    # changed for some time after that segment, so storing the step keeps that time restorable. A
    # damaged chain could not restore it anyway.
    if has_idle_step and not tail.is_damaged:
        return Action.SAVE_IDLE_STEP
    # The base of a failed attempt can be reused until another segment is appended.
    if new is None or new.base.first_segment != tail.number:
        return Action.SAVE_BASE
    return Action.SAVE_CHANGES
