"""Signal handlers, called at every place where Python may call them, one after the other.

Python looks for signals when a function begins, when a loop goes round, and when a function written
in C has returned: between what it answered and whatever is done with it. A real signal hits most of
these places once in thousands of tries. ``each_interrupt`` runs a story again and again and calls
the handler at the first such place in the client, at the second, and so on.
"""

import asyncio
import dis
import functools
import gc
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import kvorum

TRACED = str(Path(kvorum.__file__).parent), str(Path(asyncio.__file__).parent)
CALLS, LOOPS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX"), "JUMP_BACKWARD"


def raise_timeout() -> None:
    """The handler of an alarm. A TimeoutError is an OSError: whoever ignores those loses it."""
    raise TimeoutError


@functools.cache
def _operations(code: CodeType) -> dict[int, str]:
    return {one.offset: one.opname for one in dis.get_instructions(code)}


class Interrupt:
    """Calls a handler at the ``number``-th place that this thread comes to; ``place`` says which
    that was. With ``twice`` there is a TimeoutError at the next one, too.
    """

    def __init__(self, handler: Callable[[], object], number: int, *, twice: bool) -> None:
        self._handler = handler
        self._left = number
        self._twice = twice
        self._caller: FrameType | None = None
        """Whoever called last, while nothing but C has run since."""
        self.place = ""

    def __enter__(self) -> None:
        # Python may collect garbage between its look for the tracing function and the call of it.
        # What is traced then could end the tracing, and Python would call what it has freed.
        gc.disable()
        sys.settrace(self._trace)

    def __exit__(self, *error: object) -> None:
        sys.settrace(None)
        sys.setprofile(None)
        gc.enable()

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if not frame.f_code.co_filename.startswith(TRACED):
            self._caller = None
            return None
        if event == "call":
            frame.f_trace_opcodes, frame.f_trace_lines = True, False
            self._caller = None
            self._look(frame)
        elif event == "opcode":
            operation = _operations(frame.f_code)[frame.f_lasti]
            has_called = self._caller is frame
            self._caller = frame if operation in CALLS else None
            if operation == LOOPS or has_called:
                self._look(frame)
        return self._trace

    def _look(self, frame: FrameType) -> None:
        self._left -= 1
        if not self._left:
            self.place = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
            sys.settrace(None)
            if self._twice:
                sys.setprofile(self._strike_again)
            self._handler()

    def _strike_again(self, frame: FrameType, event: str, argument: Any) -> None:
        """Python stops tracing when a handler raises, and goes on profiling."""
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(TRACED):
            sys.setprofile(None)
            raise TimeoutError


def each_interrupt(
    story: Callable[[], object],
    handler: Callable[[], object] = raise_timeout,
    *,
    twice: bool = False,
) -> Iterator[str]:
    """Where the story was interrupted, once for each such place in it."""
    number = 1
    while True:
        interrupt = Interrupt(handler, number, twice=twice)
        is_told = False
        try:
            with interrupt:
                story()
        except TimeoutError:
            is_told = True
        assert is_told or not interrupt.place or handler is not raise_timeout, interrupt.place
        if not interrupt.place:
            return
        yield interrupt.place
        number += 1
