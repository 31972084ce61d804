"""Keep the programs working that release 0.5 or 0.6 accepted, and that the rules cannot explain.

The rules are in `ownership`. Each exception below exists for the program that it names. New code
needs at most the first if it uses `with` statements. Do not add another.

1. *Generator.* A FastAPI dependency or a streamed response acquires the lock, yields, and continues
   in another thread and context. The hold belongs to the generator, wherever that is resumed.
2. *Exit stack.* Two `ExitStack` objects enter one permit object, and are closed in any order or
   thread. The exit of a stack ends the hold that the stack has entered.
3. *Executor.* Callers submit `acquire` and `release` to one `ThreadPoolExecutor`, whose threads
   keep their contexts. After the submitted call has returned, its thread can serve any caller. The
   context is therefore ignored while the object has both a lost and a valid hold.
4. *Helper of a block.* A block releases the lock, and acquires it again through `asyncio.wait_for`,
   `asyncio.shield` or an executor. The hold passes to the block when the helper has returned.
5. *Periodic job.* Each run calls `lock.held or lock.try_acquire()` in a new thread or task, and no
   run releases a lost lock. `held` then stays false, so the job must not keep the lock from other
   processes. `try_acquire` fails. A run that waits in `acquire` gets the lock, and the next run
   lets that hold expire.
6. *Same thread.* A thread acquires the lock in one context, and writes with it in another. It gets
   the fence, but with a warning, because a pool's thread may match by chance.

Only this module inspects frames or private state of Python to find a hold. It does so in
`acquire`, in a manual entry or exit, and while a generator has a hold of the lock. Otherwise a
`with` statement checks only whether its own frame is a generator.
"""

import functools
import gc
import sys
import threading
from collections import deque
from concurrent.futures import Future
from contextlib import ExitStack
from contextvars import Context, ContextVar
from dataclasses import dataclass
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import Any, NamedTuple
from weakref import ref

from kvorum._io.loop_thread import waiting_frame
from kvorum._io.user_warning import is_in_sdk, warn_application
from kvorum._recipes.locks.hold import Block, Hold, LockState
from kvorum._recipes.locks.owner import Owner

EXECUTOR_MODULE = "concurrent.futures.thread"

_probe: ContextVar[None] = ContextVar("kvorum probe")


class _SubmittedCall(NamedTuple):
    """A call in a `ThreadPoolExecutor`. `future` and `executor` are weak references."""

    future: "ref[Future[object]]"
    executor: object
    has_thread_context: bool
    """False if the call has a context of its own, as with `asyncio.to_thread`."""

    def has_returned(self) -> bool:
        future = self.future()
        # `Future.done` acquires a lock, which an interrupt can leave held.
        return future is None or future._state == "FINISHED"


@dataclass(frozen=True, slots=True)
class Origin:
    """The generator, exit stack and submitted call from which the application acquired a lock."""

    generator: FrameType | None = None
    stack: "ref[object] | None" = None
    call: _SubmittedCall | None = None

    @staticmethod
    def of_caller() -> "Origin":
        """Inspect the stack and the context of the current thread."""
        frames = _application_frames(sys._getframe())
        return Origin(_generator(frames), _exit_stack(frames), _submitted_call(frames))

    @staticmethod
    def of_statement() -> "Origin | None":
        """Like `of_caller`, but return None outside a generator, where a block cannot move."""
        frame = sys._getframe()
        while frame.f_back is not None and is_in_sdk(frame):
            frame = frame.f_back
        return Origin.of_caller() if _generator([frame]) else None


UNKNOWN = Origin()


class _Offer(NamedTuple):
    """A hold that may be meant for a block that has released the lock."""

    hold: Hold
    is_from_child: bool
    """Whether the helper has the block's context or target. Otherwise it may be any thread."""


class Inferences:
    """The inferences about the holds of one client."""

    def __init__(self) -> None:
        self._origins: dict[Hold, Origin] = {}
        self._by_generator: dict[bytes, dict[FrameType, list[Hold]]] = {}
        self._offers: dict[Block, _Offer] = {}
        self._readers: dict[Hold, Owner] = {}
        """For a lost hold, the last caller for which it has made `held` false."""
        self._hidden: set[Hold] = set()
        """The holds that such callers have acquired next."""

    def add(self, hold: Hold, origin: Origin) -> None:
        self._origins[hold] = origin
        if origin.generator is not None:
            generators = self._by_generator.setdefault(hold.lock.prefix, {})
            generators.setdefault(origin.generator, []).append(hold)

    def remove(self, hold: Hold) -> None:
        self._readers.pop(hold, None)
        self._hidden.discard(hold)
        generator = self._origins.pop(hold, UNKNOWN).generator
        if generator is None:
            return
        generators = self._by_generator[hold.lock.prefix]
        generators[generator].remove(hold)
        if not generators[generator]:
            del generators[generator]
        if not generators:
            del self._by_generator[hold.lock.prefix]

    def has_returned(self, hold: Hold) -> bool:
        """Return whether the thread, task or submitted call that acquired `hold` has ended."""
        origin = self._origins.get(hold, UNKNOWN)
        if origin.generator is not None:  # the generator can be resumed elsewhere
            return False
        return hold.owner.has_ended() or (origin.call is not None and origin.call.has_returned())

    # --- 1. Generator ---

    def of_generator(self, prefix: bytes) -> list[Hold]:
        """Return the holds in the wait queue `prefix` that the calling generator has acquired."""
        generators = self._by_generator.get(prefix)
        if not generators:
            return []
        generator = _generator(_calling_frames())
        return [] if generator is None else list(generators.get(generator, ()))

    def nested_origin(self, prefix: bytes) -> Origin | None:
        """Return the origin of a statement in a function that a generator with a hold has called.

        Without it, calls inside that statement would mean the generator's earlier hold.
        """
        holds = self.of_generator(prefix)
        return Origin(self._origins[holds[-1]].generator) if holds else None

    def has_generator(self, hold: Hold) -> bool:
        return self._origins.get(hold, UNKNOWN).generator is not None

    # --- 2. Exit stack ---

    def block_of_stack(self, blocks: list[Block]) -> Block | None:
        """Return the latest of `blocks` that the calling `ExitStack` has entered."""
        stack = _exit_stack(_calling_frames())
        if stack is not None:
            for block in reversed(blocks):
                if self._origins.get(block.entry, UNKNOWN).stack is stack:
                    return block
        return None

    def without_stack(self, blocks: list[Block]) -> list[Block]:
        return [one for one in blocks if self._origins.get(one.entry, UNKNOWN).stack is None]

    # --- 3. Executor ---

    def has_left_pool(self, hold: Hold) -> bool:
        """Return whether the context that records `hold` now serves other submitted calls."""
        call = self._pool_call(hold)
        return call is not None and call.has_returned()

    def has_left_with_generator(self, hold: Hold) -> bool:
        """Return whether `hold` has left its pool's thread together with a generator."""
        return self.has_generator(hold) and self.has_left_pool(hold)

    def is_misleading(self, hold: Hold) -> bool:
        """Return whether a call in the context of `hold` may be made for another holder."""
        if not self.has_left_pool(hold):
            return False
        if self.has_left_with_generator(hold):
            return True
        others = (*hold.lock.claimed(), *hold.lock.awaiting_release())
        return not hold.is_released and any(self._are_rivals(hold, other) for other in others)

    def _are_rivals(self, hold: Hold, other: Hold) -> bool:
        call, other_call = self._pool_call(hold), self._pool_call(other)
        # Holders in different executors never share a thread.
        if call and other_call and call.executor != other_call.executor:
            return False
        return hold.is_valid != other.is_valid

    def _pool_call(self, hold: Hold) -> _SubmittedCall | None:
        call = self._origins.get(hold, UNKNOWN).call
        return call if call is not None and call.has_thread_context else None

    # --- 4. Helper of a block ---

    def offer(self, hold: Hold, block: Block, *, is_from_child: bool) -> None:
        """Note that `hold` may be meant for `block`, which has released the lock."""
        passed = self.passed_to(block)
        if passed is None or not passed.is_valid:
            self._offers[block] = _Offer(hold, is_from_child)
            hold.contender.report_to(block.lost)
            hold.contender.on_loss(functools.partial(self._cancel, block))

    def offer_to_any_block(self, hold: Hold) -> None:
        """Offer a thread's hold to all released blocks, because an executor passes no context."""
        if hold.owner.is_task:
            return
        for other in hold.lock.holds:
            block = other.entered
            if block is not None and block.hold.is_released and not block.hold.contender.loss():
                self.offer(hold, block, is_from_child=False)

    def withdraw_offer(self, block: Block) -> None:
        self._offers.pop(block, None)

    def note_failed_attempt(self, block: Block) -> None:
        """Withdraw another caller's hold, which would have made the attempt of `block` needless."""
        hold = self.offered_to(block)
        if hold is not None and not hold.owner.is_same(block.entry.owner):
            self.withdraw_offer(block)

    def offered_to(self, block: Block) -> Hold | None:
        offer = self._offers.get(block)
        return None if offer is None or offer.hold.is_released else offer.hold

    def passed_to(self, block: Block) -> Hold | None:
        """Return the hold that a child of `block` has acquired before it returned."""
        offer = self._offers.get(block)
        if offer is None or not offer.is_from_child:
            return None
        hold = offer.hold
        if hold.is_released or hold.block is not None:
            return None
        # The pools of frameworks, such as anyio's, do not show when a call has returned.
        is_observable = hold.owner.is_task or self._origins.get(hold, UNKNOWN).call is not None
        return hold if self.has_returned(hold) or not is_observable else None

    def has_block(self, hold: Hold) -> bool:
        """Return whether a running block will end `hold`, even if its acquirer has returned."""
        return hold.block is not None or hold in map(self.passed_to, list(self._offers))

    def left_for_exit(self, block: Block, error: BaseException | None) -> Hold | None:
        """Return the offered hold that the exit of `block` must end."""
        hold = self.offered_to(block)
        if hold is None or (hold.entered is not None and not hold.entered.is_manual):
            return None
        if self.passed_to(block) or hold.owner.is_same(Owner.of_caller()):
            return hold
        # A normal exit implies that the block holds the lock again. After an error, the hold may
        # be that of another caller.
        is_only = hold.lock.awaiting_release() == [hold]
        return hold if error is None and is_only and self.has_returned(hold) else None

    def _cancel(self, block: Block, reason: str) -> None:
        """Apply `cancel_on_loss` to `block` if the hold that has passed to it is lost."""
        hold = self.passed_to(block)
        task = block.entry.owner.running_task()
        if hold is not None and task is not None and not hold.is_valid:
            block.continue_with(hold, task)
            hold.guard.lose(reason)

    # --- 5. Periodic job ---

    def is_left_by_earlier_run(self, lock: LockState, *, is_exclusive: bool) -> bool:
        """Return whether `try_acquire` must fail, because `held` would hide the new hold."""
        if lock.ambiguous_releases:  # the earlier hold may have been released
            return False
        for hold in lock.awaiting_release():
            if hold.is_disowned or self.has_generator(hold) or self.has_block(hold):
                continue
            # An exclusive lock is either still taken, or was broken since its last renewal.
            is_lost_or_taken = is_exclusive or not hold.is_valid
            if is_lost_or_taken and (hold.owner.has_ended() or self.has_left_pool(hold)):
                return True
        return False

    def note_reader(self, lost: Hold) -> None:
        """Note that `held` is false for the caller because of `lost`."""
        self._readers[lost] = Owner.of_caller()

    def is_next_run(self, caller: Owner, lock: LockState) -> bool:
        """Return whether `caller` acquires the lock because a lost hold has made `held` false."""
        if self._readers:
            for lost in lock.awaiting_release():
                reader = self._readers.get(lost)
                if reader is not None and reader.is_same(caller) and not lost.is_disowned:
                    del self._readers[lost]
                    return True
        return False

    def note_hidden(self, hold: Hold) -> None:
        self._hidden.add(hold)

    def hidden_holds(self, lock: LockState) -> list[Hold]:
        """Return the valid holds of earlier runs, which no later run can see or release."""
        holds = [hold for hold in lock.awaiting_release() if hold in self._hidden]
        return [hold for hold in holds if hold.is_valid and self.has_returned(hold)]

    # --- 6. Same thread ---

    def is_in_thread_of(self, hold: Hold) -> bool:
        """Return whether the caller may write with `hold`, which its context does not record."""
        return hold.owner.is_same(Owner.of_caller()) and not self.is_misleading(hold)


# --- Frames and private state ---


def _calling_frames() -> list[FrameType]:
    """Like `_application_frames`, but for a blocking call use the stack of the waiting thread."""
    return _application_frames(waiting_frame() or sys._getframe())


def _application_frames(frame: FrameType | None) -> list[FrameType]:
    """Return the stack of a thread or task from the caller of the SDK outwards."""
    # A waiting thread can be inside a function of the standard library that the SDK has called.
    while frame is not None and not is_in_sdk(frame):
        frame = frame.f_back
    frames: list[FrameType] = []
    while frame is not None:
        if frames or not is_in_sdk(frame):
            frames.append(frame)
        frame = _parent(frame)
    return frames


def _parent(frame: FrameType) -> FrameType | None:
    """Return the calling frame, but not that of an event loop, which all its tasks share."""
    parent = frame.f_back
    async_flags = CO_COROUTINE | CO_ASYNC_GENERATOR
    if parent is not None and frame.f_code.co_flags & async_flags:
        return parent if parent.f_code.co_flags & async_flags else None
    return parent


# The searches below are loops, because an unfinished generator expression would swallow a signal
# handler's exception when it is finalized.
def _generator(frames: list[FrameType]) -> FrameType | None:
    for frame in frames:
        code = frame.f_code
        if code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR) and code.co_name != "<genexpr>":
            return frame
    return None


def _exit_stack(frames: list[FrameType]) -> "ref[object] | None":
    """Return the callbacks of the calling `ExitStack`, which `pop_all` passes to the new stack."""
    if not frames or frames[0].f_globals.get("__name__") != "contextlib":
        return None
    if not _can_inspect_exit_stacks():
        return None
    callbacks = getattr(_variable(frames[0], "self"), "_exit_callbacks", None)
    return None if callbacks is None else ref(callbacks)


def _submitted_call(frames: list[FrameType]) -> _SubmittedCall | None:
    if EXECUTOR_MODULE not in sys.modules or not _can_inspect_executors():
        return None
    for frame in frames:
        if frame.f_code.co_qualname == "_WorkItem.run" and frame.f_back is not None:
            future = getattr(_variable(frame, "self"), "future", None)
            # The callbacks of a finished future also run in this frame.
            if not isinstance(future, Future) or future.done():
                return None
            executor = _variable(frame.f_back, "executor_reference")
            return _SubmittedCall(ref(future), executor, _is_in_thread_context())
    return None


def _variable(frame: FrameType, name: str) -> Any:
    variables = frame.f_locals
    value = variables.get(name)
    # Before Python 3.13, `f_locals` is a copy that the frame caches, which keeps the values alive.
    if type(variables) is dict:
        variables.clear()
    return value


def _current_context() -> Context | None:
    # `contextvars` offers only copies of the current context, but a token refers to the original.
    for referent in gc.get_referents(_probe.set(None)):
        if isinstance(referent, Context):
            return referent
    return None


def _is_in_thread_context() -> bool:
    """Return whether the current context is the one with which this thread started."""
    context = _current_context()
    assert context is not None, "`_can_inspect_executors` has checked this"
    if sys.version_info >= (3, 14):
        return context is getattr(threading.current_thread(), "_context", None)
    try:
        # This fails for a context that `Context.run` has entered already. A thread's initial
        # context is never entered in that way. `int` is just a harmless function.
        context.run(int)
    except RuntimeError:
        return False
    return True


@functools.cache
def _can_inspect_exit_stacks() -> bool:
    is_known = isinstance(getattr(ExitStack(), "_exit_callbacks", None), deque)
    return _warn_unless(is_known, "ExitStack")


@functools.cache
def _can_inspect_executors() -> bool:
    from concurrent.futures import thread

    try:
        is_known = (
            "future" in thread._WorkItem.run.__code__.co_names
            and "executor_reference" in thread._worker.__code__.co_varnames
            and Future()._state == "PENDING"
            and _current_context() is not None
            and (sys.version_info < (3, 14) or hasattr(threading.Thread(), "_context"))
        )
    except AttributeError:
        is_known = False
    return _warn_unless(is_known, "ThreadPoolExecutor")


def _warn_unless(is_known: bool, name: str) -> bool:
    if not is_known:
        warn_application(
            f"kvorum cannot inspect this Python's {name}, so it may confuse the holders of a Lock "
            "object that they share; use a 'with' statement or release(token)"
        )
    return is_known
