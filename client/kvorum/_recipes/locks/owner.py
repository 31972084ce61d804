"""Identify the thread or task that calls a lock, and record its acquisitions in its context."""

import asyncio
import itertools
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import TypeVar
from weakref import ref

from kvorum._io.loop_thread import calling_thread, is_for_thread

T = TypeVar("T")

_recorded: ContextVar[Mapping["ref[Owner]", int]] = ContextVar(
    "kvorum owners", default=MappingProxyType({})
)
"""The owners of the acquisitions in this context, each with a number that orders them. Copies of
the context share the mapping, which is therefore never modified.
"""
_record_numbers = itertools.count()


class Owner:
    """The thread or task from which the application made one call.

    `task` is None for the blocking client, whose owner is a thread even if that runs tasks.
    """

    __slots__ = ("__weakref__", "_task", "_thread", "blocks_loop", "is_retired")

    def __init__(self, task: asyncio.Task[object] | None = None) -> None:
        self._thread = ref(calling_thread())
        self._task = None if task is None else ref(task)
        self.blocks_loop = False
        """Whether the application called the blocking client in a task."""
        self.is_retired = False

    @staticmethod
    def of_caller() -> "Owner":
        """Identify the thread or task on whose behalf the SDK is running."""
        return Owner(None if is_for_thread() else current_task())

    @property
    def is_task(self) -> bool:
        return self._task is not None

    def is_same(self, caller: "Owner") -> bool:
        if self._task is None:
            return self._thread is caller._thread
        return self._task is caller._task

    def running_task(self) -> asyncio.Task[object] | None:
        """Return this owner's task, or None if it has ended or the owner is a thread."""
        task = None if self._task is None else self._task()
        return None if task is None or task.done() else task

    def has_ended(self) -> bool:
        if self._task is not None:
            return self.running_task() is None
        thread = self._thread()
        if isinstance(thread, threading.Thread):
            return thread not in threading.enumerate()  # `is_alive` can raise for a foreign thread
        return not thread  # a finished greenlet is false

    def record(self) -> None:
        """Record an acquisition of this owner in the current context."""
        recorded = dict(_recorded.get())
        # A task may hold thousands of locks, so drop retired owners only when the number of
        # entries is a power of two.
        if len(recorded).bit_count() == 1:
            for reference in list(recorded):
                owner = reference()
                if owner is None or owner.is_retired:
                    del recorded[reference]
        recorded[ref(self)] = next(_record_numbers)
        _recorded.set(recorded)

    def retire(self) -> None:
        """Let contexts forget this owner, because its acquisition has failed or was released."""
        self.is_retired = True


def recorded_in_context(by_owner: Mapping["ref[Owner]", T]) -> list[T]:
    """Return the values whose owners the current context has recorded, oldest first.

    Another thread may change `by_owner` meanwhile.
    """
    recorded = _recorded.get()
    # Either can be large: one task can hold many locks, and many tasks can hold one read lock.
    smaller = list(recorded if len(recorded) < len(by_owner) else by_owner)
    owners = sorted(recorded.keys() & smaller, key=lambda owner: recorded[owner])
    return [value for owner in owners if (value := by_owner.get(owner)) is not None]


def current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no event loop is running
        return None
