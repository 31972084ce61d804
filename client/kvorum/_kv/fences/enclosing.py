"""The holds that fence the writes of the current `contextvars` context.

1. An exclusive hold fences the context that has entered or acquired it. Child tasks and `to_thread`
   copy the context, so it also fences them, through every client of that cluster in the process.
2. An explicit `holding` adds to these fences, and `unfenced` hides them.
3. A release ends the fence. A write that the release overtakes is resent without that fence.
4. After a loss, the code behind a block is free, because the exit removes the block from its
   context. The copies stay rejected, unless they hold the same lock again.
5. After an exception, so do the tasks and threads that the block leaves running, and those that
   they start. A task that a timer starts later is free, because a scheduler rearms its timer in
   the context of any code that adds a job.
6. `acquire` has no block that could delimit its work, so its release frees all copies.

Any thread may read a block. Only its client's event loop changes its state.
"""

import asyncio
from collections.abc import Callable, Generator, Hashable, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context, ContextVar, Token
from enum import Enum, auto
from typing import Self
from weakref import WeakKeyDictionary, ref

from kvorum._cleanup import cleanup_manager
from kvorum._errors import InvalidRequest
from kvorum._io.loop_thread import calling_thread
from kvorum._io.process import current_process
from kvorum._kv.fences.fence import Fence

WRITE_POLLS, WRITE_POLL_SECONDS = 500, 0.002
"""How long a release waits for the writes of its block, which may run in another event loop."""
OPT_OUT = "; to write regardless of the lock, use 'with kvorum.unfenced():'"

_scopes: ContextVar[tuple[_Scope, ...]] = ContextVar("kvorum fences", default=())
"""Outermost first."""
_probe: ContextVar[None] = ContextVar("kvorum context probe")
"""Identifies a context: `reset` accepts a token only in the context that has created it."""
_left_by: ContextVar[frozenset[_Scope]] = ContextVar("kvorum failed blocks", default=frozenset())
"""The failed blocks that have left this task, or an ancestor of it, running."""
_unmarked: WeakKeyDictionary[asyncio.AbstractEventLoop, set[FencedBlock]] = WeakKeyDictionary()
"""The blocks that have failed since the last `_mark_tasks`."""


class State(Enum):
    ENTERING = auto()
    RUNNING = auto()
    LEAVING = auto()
    """The release is in flight. Only its result shows whether the hold was broken before."""
    ENDED = auto()
    LOST = auto()
    """The block has exited after a loss, and still rejects the writes of its tasks."""
    FAILED = auto()
    """The block has exited with an exception, and rejects the work that it has left running."""


class _Scope:
    """An entry in the context that has entered it, and in the later copies of that context."""

    __slots__ = ("_home", "state")

    def __init__(self, state: State) -> None:
        self.state = state
        self._home: Token[None] | None = None
        """Set while the scope is in the context that has entered it."""

    def enter(self) -> Self:
        self._home = _probe.set(None)
        _scopes.set((*[one for one in _scopes.get() if not one.is_over()], self))
        return self

    def is_over(self) -> bool:
        """Return whether this scope has no effect on any later write."""
        return self.state is State.ENDED

    def is_at_home(self) -> bool:
        """Return whether the current context has entered this scope, and has not left it."""
        if not self._reset_probe():
            return False
        self._home = _probe.set(None)
        return True

    def _leave_home(self) -> bool:
        """Remove this scope from the current context, if that is the one that has entered it."""
        if not self._reset_probe():
            return False
        _remove(self)
        self._home = None
        return True

    def _reset_probe(self) -> bool:
        if self._home is None:
            return False
        try:
            _probe.reset(self._home)
        except ValueError, RuntimeError:  # another context, or a signal interrupted the caller
            return False
        return True


def _remove(scope: _Scope) -> None:
    _scopes.set(tuple([one for one in _scopes.get() if one is not scope]))


class FencedBlock(_Scope):
    """The default fence of one `with` block.

    Enter it in the application's context before the acquisition, and call `leave_context` there
    before the release ends. The event loop of a blocking client gets only a copy of that context.
    """

    __slots__ = (
        "_failed_in",
        "_is_marked",
        "fence",
        "has_rejected",
        "loss",
        "process",
        "subject",
        "writes",
    )

    remedy = OPT_OUT

    def __init__(self) -> None:
        self.process = current_process()
        self.writes: set[object] = set()
        """The writes in flight that need several round trips, and so could lose the race with the
        release. Any thread may add one.
        """
        self._failed_in: ref[object] | None = None
        """The thread in which an exception has ended the block."""
        self._is_marked = False
        """Whether the tasks that this failed block has left running have it in `_left_by`."""
        self.has_rejected = False
        super().__init__(State.ENTERING)

    def start(self, fence: Fence, loss: Callable[[], str | None], job_subject: bytes = b"") -> None:
        """Fence the context. `loss` returns why the hold is lost."""
        self.fence = fence
        self.subject: Hashable = fence._cluster, fence._key.rpartition(b"\0")[0], job_subject
        """The same for all holds of one lock."""
        self.loss = loss
        self.state = State.RUNNING

    @cleanup_manager
    def shared(self) -> Generator[None]:
        """Also fence the current context, which runs the block's body for another one."""
        _scopes.set((*_scopes.get(), self))
        try:
            yield
        finally:
            _remove(self)

    async def leave(self) -> None:
        """Announce the release, and wait briefly for the writes that the block has started."""
        self.state = State.LEAVING
        for _ in range(WRITE_POLLS):
            if not self.writes:
                return
            await asyncio.sleep(WRITE_POLL_SECONDS)

    def leave_context(self, error: BaseException | None = None) -> None:
        """Free the code behind the block, which ends with `error`."""
        # GeneratorExit is no failure: the consumer has merely stopped iterating.
        has_failed = error is not None and not isinstance(error, GeneratorExit)
        if self._leave_home() and has_failed and self.state in (State.RUNNING, State.LEAVING):
            self._fail()

    def _fail(self) -> None:
        self._failed_in = ref(calling_thread())
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # this thread has no tasks
            self._is_marked = True
        else:
            # One pass over all tasks serves many blocks, as when a server cancels its handlers.
            _unmarked.setdefault(loop, set()).add(self)
            loop.call_soon(_mark_tasks, loop, context=Context())

    def end(self, *, is_lost: bool) -> None:
        # If the exit ran elsewhere, as that of an abandoned generator does, the block is still in
        # the context that entered it, and would reject the code behind the block permanently.
        if is_lost and self._home is None:
            self._finish(State.LOST)
        else:
            self._finish(State.ENDED if self._failed_in is None else State.FAILED)

    def _finish(self, state: State) -> None:
        self.state = state
        self._home = None
        # A context can live much longer than the block, and must not keep the client alive.
        self.loss = no_loss
        if hasattr(self, "fence"):
            self.fence._caller = self.fence._lose = None

    def was_released(self) -> bool:
        """Return whether a write that has started under this fence may continue without it."""
        return self.state is State.ENDED

    def _spares_caller(self) -> bool:
        """Return whether only a timer or a callback has carried this failed block to the caller."""
        # The context of another thread cannot be marked, so every such thread counts as left over.
        if not self._is_marked or self._failed_in is None:
            return False
        return self._failed_in() is calling_thread() and self not in _left_by.get()


class Acquired(FencedBlock):
    """The default fence of one `acquire`."""

    __slots__ = ("_is_dropped",)

    remedy = (
        f"; call release() even after a loss{OPT_OUT}, and to acquire a lock for other code, call "
        "acquire() in such a block"
    )

    def __init__(self) -> None:
        self._is_dropped = False
        super().__init__()

    def drop(self) -> None:
        """Fence no later write. Any thread may call this."""
        self._is_dropped = True

    def end(self, *, is_lost: bool) -> None:
        self.drop()
        self._finish(State.LOST if is_lost else State.ENDED)  # for the writes in flight

    def is_over(self) -> bool:
        if self._is_dropped:
            return True
        # Closing a client releases its locks.
        caller = self.fence._caller if self.state is State.RUNNING else None
        return caller is not None and caller.connections.unusable is not None


def no_loss() -> None:
    return None


def _mark_tasks(loop: asyncio.AbstractEventLoop) -> None:
    blocks = _unmarked.pop(loop, None)
    if blocks is None:
        return
    for task in asyncio.all_tasks(loop):
        context = task.get_context()
        if failed := blocks.intersection(context.get(_scopes, ())):
            context.run(_left_by.set, context.get(_left_by, frozenset()) | failed)
    for block in blocks:
        block._is_marked = True


def enclosing_blocks(inherited: Sequence[FencedBlock] = ()) -> list[FencedBlock]:
    """Return the latest hold's block of each lock that fences a write here, of all clusters.

    The `inherited` blocks enclose the whole process.
    """
    scopes = _scopes.get()
    if not scopes and not inherited:
        return []
    blocks = {block.subject: block for block in inherited}
    process = current_process()
    for scope in scopes:
        if scope.state is State.ENTERING or scope.is_over():
            continue
        if not isinstance(scope, FencedBlock):
            blocks.clear()
        elif scope.state is State.FAILED and scope._spares_caller():
            continue
        elif scope.process == process:  # a forked child cannot tell a release from a loss
            # A re-entry does not replace the outer block, which outlasts it.
            outer = blocks.get(scope.subject)
            if outer is None or outer.fence._token != scope.fence._token:
                blocks[scope.subject] = scope
    return list(blocks.values())


@contextmanager
def dropping_acquisitions() -> Generator[None]:
    """End the fences of the `acquire` calls that the block leaves unreleased in this context."""
    earlier = _scopes.get()
    try:
        yield
    finally:
        for scope in _scopes.get():
            if isinstance(scope, Acquired) and scope not in earlier:
                scope.drop()


def is_exempt() -> bool:
    """Return whether an `unfenced` block hides the fences of the process from this context."""
    return any(not (isinstance(scope, FencedBlock) or scope.is_over()) for scope in _scopes.get())


def is_in_unfenced() -> bool:
    """Return whether the caller is inside its own `unfenced` block, rather than in a task that
    such a block has started.
    """
    return any(not isinstance(scope, FencedBlock) and scope.is_at_home() for scope in _scopes.get())


class _Unfenced(AbstractContextManager[None, None]):
    # `contextmanager` would also make a decorator, which has no effect on an async function.

    def __init__(self) -> None:
        self._scope: _Scope | None = None

    def __enter__(self) -> None:
        if self._scope is not None:
            raise InvalidRequest("this object is in use; call unfenced() for each 'with' statement")
        self._scope = _Scope(State.RUNNING).enter()

    def __exit__(self, *error: object) -> None:
        scope, self._scope = self._scope, None
        assert scope is not None, "the exit follows the entry"
        if not scope._leave_home():  # the context that entered it must not stay unfenced
            scope.state = State.ENDED


def unfenced() -> AbstractContextManager[None, None]:
    """Exempt the writes in a `with` block from the fences of the enclosing locks.

    Use it to record an effect outside kvorum, which has happened even if the lock was lost. The
    exemption includes the tasks that the block starts. It does not affect `holding`, or a lock that
    is entered inside the block. An `acquire` in the block fences nothing, so that it can acquire a
    lock for other code.

    Returns:
        A context manager for one plain `with` statement, also in a coroutine.

    Example::

        async with kv.lock("invoice/7"):
            print("sending the invoice")
            with unfenced():
                await kv.put("invoice/7/sent", "yes")
    """
    return _Unfenced()
