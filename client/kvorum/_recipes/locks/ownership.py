"""The rules that decide which acquisition of a lock, or *hold*, a call means.

1. Only its exit ends a `with` block's hold. The value after `as` is a new `Lock` for that hold.
2. An object has one `acquire()` at a time, which `release` ends from any thread or task.
3. `holding=` and `token` mean the hold in the caller's context, or else the object's first and
   only acquisition.
4. A block cannot wait for its own lock. With `reentrant`, its thread or task enters it again.
5. Any other use raises an error.

A decorated call is a block. An entry without a statement, as by `ExitStack`, counts as the
object's `acquire()`, because its exit cannot be identified either. An ambiguous use is rejected at
the acquisition, because a rejected release would leak the lock.

The owner is not inferred from stacks and executors, because that can give a lock two holders.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._errors import InvalidRequest, LockLost
from kvorum._recipes.locks import frames
from kvorum._recipes.locks.hold import Hold, LockState
from kvorum._recipes.locks.owner import Owner


def not_held(name: str) -> InvalidRequest:
    return InvalidRequest(f"{name} is not held; acquire it first")


# --- Rules 1 and 2 ---


def released_by(holds: list[Hold], name: str) -> Hold:
    """Return the one of `holds` that `release` ends."""
    # Not an entry, whose exit would then end the acquisition of another caller.
    for hold in _callers(holds):
        if hold.guard is None:
            return hold
    raise _in_block(name) if any(hold.guard for hold in holds) else not_held(name)


def exited_by(holds: list[Hold], name: str) -> Hold:
    """Return the one of `holds` that an exit without a statement ends."""
    if entries := [hold for hold in holds if hold.guard is not None and not hold.is_block]:
        return _callers(entries)[0]
    return released_by(holds, name)  # as after `ExitStack.push`


def _callers(holds: list[Hold]) -> list[Hold]:
    """Return the holds in the caller's context, latest first, or else those of other callers."""
    own = [hold for hold in reversed(holds) if hold.owner.is_recorded]
    return own or [hold for hold in holds if not hold.is_disowned] or holds


def _in_block(name: str) -> InvalidRequest:
    return InvalidRequest(
        f"{name} is held by a 'with' block or an exit stack, and only its exit releases it; to "
        "release it earlier, use two blocks, or acquire() and release()"
    )


def rival_of(state: LockState, caller: Owner, name: str, *, is_block: bool) -> Hold | None:
    """Return the lost `acquire()` of an exclusive lock that another caller must release first."""
    for hold in state.holds:
        if hold.is_disowned or hold.contender.is_held:
            continue
        if hold.owner.is_same(caller):
            raise LockLost(
                f"{name} was lost since this thread or task acquired it; release it first, even "
                "after a loss, or use a new Lock object for each acquisition"
            )
        if not is_block and not hold.is_block:
            return hold
    return None


@contextmanager
def only_acquire(state: LockState, name: str) -> Iterator[None]:
    """Run the `acquire()` of a permit or read lock, where a second one would not wait for it."""
    is_acquired = any(not (hold.is_block or hold.is_disowned) for hold in state.holds)
    if is_acquired or state.is_acquiring:
        raise InvalidRequest(
            f"this object has acquired {name} already, so a release would be ambiguous; call "
            "permit() or read() for each acquisition"
        )
    state.is_acquiring = True
    try:
        yield
    finally:
        state.is_acquiring = False


# --- Rule 3 ---


def in_context(state: LockState) -> Hold | None:
    for hold in reversed(list(state.holds)):
        if hold.owner.is_recorded:
            return hold
    return None


def described(state: LockState) -> Hold | None:
    """Return the hold that `held` and `lost` describe."""
    if hold := in_context(state):
        return hold
    # The caller may work for any holder, so it must learn of any loss.
    holds = [hold for hold in list(state.holds) if not hold.is_disowned]
    lost = [hold for hold in holds if not hold.contender.is_held]
    return next(iter(lost or holds), None)


def for_write(state: LockState, name: str) -> Hold:
    """Return the hold whose token the caller may use."""
    hold, holds = in_context(state), list(state.holds)
    # A generator leaves its hold in the context of a thread, where another may continue.
    if hold is not None and not (hold.owner.can_move and len(holds) > 1):
        return hold
    if not holds:
        raise not_held(name)
    if state.is_reused:  # the caller may be left over from an earlier hold
        raise LockLost(
            f"{name} has been acquired several times through this object, and may now be held for "
            "other code, so nothing was written; use the value after 'as', or let the holder pass "
            "lock.fence or the result of acquire()"
        )
    return holds[-1]


# --- Rule 4 ---


def reentered(holds: list[Hold], caller: Owner, name: str) -> Hold | None:
    """Return the block among `holds` that `caller` enters again, or None if it holds none."""
    own = [hold for hold in holds if hold.owner.is_same(caller)]
    own = [hold for hold in own if hold.is_block or hold.contender.is_held]
    if not own:
        return None
    if not own[-1].contender.is_held:  # a new token would hide the loss from the outer code
        raise LockLost(
            f"{name} was lost since it was acquired, so it cannot be re-entered; release it "
            "first, then acquire it again"
        )
    for hold in reversed(own):
        if hold.is_pinned and hold.contender is own[-1].contender:
            return hold
    raise InvalidRequest(
        f"{name} was acquired here without a 'with' statement, possibly for other code, so it "
        "cannot be re-entered; use 'with' for the outermost acquisition"
    )


def self_deadlock(holds: list[Hold], caller: Owner, name: str) -> str | None:
    """Return why `caller` would wait forever for one of `holds`, if that is certain."""
    for hold in holds:
        # Another thread can end an `acquire()`, or continue a generator.
        if not (hold.is_pinned and hold.contender.is_held):
            continue
        if (generator := hold.owner.async_generator) is not None:
            if frames.is_on_stack(generator):
                return (
                    f"this async generator waits for {name}, which it already holds; pass on the "
                    "value after 'as', because reentrant=True works only in the task that entered"
                )
        elif hold.owner.is_same(caller):
            return (
                f"this thread or task waits for {name}, which it already holds; pass on the value "
                "after 'as' or, for nested calls, use kv.lock(..., reentrant=True)"
            )
        elif caller.blocks_loop and hold.owner.thread is caller.thread:
            return (
                f"this call blocks its event loop while it waits for {name}, which the same thread "
                "holds for another task; use kvorum.AsyncClient in async code"
            )
    return None
