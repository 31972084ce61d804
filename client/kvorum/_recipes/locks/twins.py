"""Pass the caller of a blocking lock to the event loop, which cannot see the caller's thread."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, Self, TypeVar

from kvorum._blocking import Blocking, BlockingContext
from kvorum._io.loop_thread import LoopThread
from kvorum._recipes.locks.inferences import Origin
from kvorum._recipes.locks.owner import Owner, current_task

C_co = TypeVar("C_co", bound=AbstractAsyncContextManager[Any], covariant=True)
T = TypeVar("T")


class Request(NamedTuple):
    """The caller of one acquisition. A `with` statement has an `origin` only in a generator."""

    owner: Owner
    origin: Origin | None

    @staticmethod
    def of_caller(*, needs_origin: bool) -> "Request":
        request = _blocking_request.get()
        if request is None:
            origin = Origin.of_caller() if needs_origin else Origin.of_statement()
            return Request(Owner.of_caller(), origin)
        _blocking_request.set(None)  # timers copy this context, and must not keep frames alive
        return request

    def run(self, work: Callable[[], T]) -> T:
        _blocking_request.set(self)
        return work()


_blocking_request: ContextVar[Request | None] = ContextVar("kvorum request", default=None)


class Owned(BlockingContext[C_co]):
    """The base class of the twins of locks. The target of a block equals its original."""

    _source: Self | None = None
    """For a target, the twin that was entered."""

    def _acquisition(self, call: Callable[[], T], *, is_statement: bool) -> Callable[[], T]:
        owner = Owner()
        owner.blocks_loop = current_task() is not None
        # The loop's thread gets only a copy of the context. The owner is recorded before the
        # acquisition, so that no signal can leave a hold unrecorded.
        owner.record()
        origin = Origin.of_statement() if is_statement else Origin.of_caller()
        return partial(Request(owner, origin).run, call)

    def _target(self, entered: Any, thread: LoopThread) -> Self:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))  # keeps the attributes that the application has set
        Blocking.__init__(twin, entered, thread)
        twin._remake = self._remake
        twin._source = self._source or self
        return twin

    def __eq__(self, other: object) -> bool:
        # The async objects cannot be compared instead, because a forked child has its own.
        if not isinstance(other, Owned):
            return NotImplemented
        return self is other or self._source is other or other._source is self

    def __hash__(self) -> int:
        return id(self._source or self)
