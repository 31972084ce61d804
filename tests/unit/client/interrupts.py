"""Call a signal handler at each point where Python could call it, one point per run.

Python checks for signals on function entry, on each loop iteration, and after a C function returns
but before its result is used. A real signal hits most of these points only once in thousands of
tries. ``each_interrupt`` runs a scenario repeatedly and calls the handler at the first such point
in the client, then at the second, and so on.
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
    """Act as an alarm handler. TimeoutError is an OSError, so ``except OSError`` swallows it."""
    raise TimeoutError


@functools.cache
def _operations(code: CodeType) -> dict[int, str]:
    return {one.offset: one.opname for one in dis.get_instructions(code)}


class Interrupt:
    """A context manager that simulates a signal by calling `handler` once in the current thread.

    It counts the points at which Python checks for signals, such as function entries and loop
    iterations, and calls `handler` at point `number`. `location` records that point. With `twice`,
    a TimeoutError is also raised at the next point.
    """

    def __init__(self, handler: Callable[[], object], number: int, *, twice: bool) -> None:
        self._handler = handler
        self._left = number
        self._twice = twice
        self._caller: FrameType | None = None
        """The stack frame that has just executed a call instruction, or None.

        It is reset to None as soon as more Python code runs. If the next traced instruction is in
        the same frame, the call went to a C function, which has now returned.
        """
        self.location = ""

    def __enter__(self) -> None:
        # Python may collect garbage between fetching the trace function and calling it. Code traced
        # during the collection could stop tracing, and Python would call a freed function.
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
            self._inspect(frame)
        elif event == "opcode":
            operation = _operations(frame.f_code)[frame.f_lasti]
            has_called = self._caller is frame
            self._caller = frame if operation in CALLS else None
            if operation == LOOPS or has_called:
                self._inspect(frame)
        return self._trace

    def _inspect(self, frame: FrameType) -> None:
        self._left -= 1
        if not self._left:
            self.location = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
            sys.settrace(None)
            if self._twice:
                sys.setprofile(self._interrupt_again)
            self._handler()

    def _interrupt_again(self, frame: FrameType, event: str, argument: Any) -> None:
        """Raise TimeoutError at the next call or C function return, to simulate a second signal."""
        # This is a profile hook, because Python disables a trace function once it has raised.
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(TRACED):
            sys.setprofile(None)
            raise TimeoutError


def each_interrupt(
    scenario: Callable[[], object],
    handler: Callable[[], object] = raise_timeout,
    *,
    twice: bool = False,
) -> Iterator[str]:
    """Run `scenario` once per interruption point and yield the location of each point."""
    number = 1
    while True:
        interrupt = Interrupt(handler, number, twice=twice)
        is_reported = False
        try:
            with interrupt:
                scenario()
        except TimeoutError:
            is_reported = True
        assert is_reported or not interrupt.location or handler is not raise_timeout, (
            interrupt.location
        )
        if not interrupt.location:
            return
        yield interrupt.location
        number += 1
