"""Two checks of frames: whether a generator runs a `with` statement, and whether the code that has
entered a `contextmanager` helper is still running. The only other check is in `_exit_stacks`.
"""

import sys
from contextlib import asynccontextmanager, contextmanager
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from traceback import walk_stack
from types import FrameType
from typing import Any


def _empty_helper() -> Any:
    yield


_ENTRY = contextmanager(_empty_helper)().__enter__.__code__
_ASYNC_ENTRY = asynccontextmanager(_empty_helper)().__aenter__.__code__


def outside_helpers(frame: FrameType) -> FrameType:
    """Return `frame`, or if it runs a `contextmanager` helper, the frame that has entered that."""
    while (back := frame.f_back) and back.f_back:
        if back.f_code is not _ENTRY and back.f_code is not _ASYNC_ENTRY:
            break
        frame = back.f_back
    return frame


def is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & CO_GENERATOR)


def is_async_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & CO_ASYNC_GENERATOR)


def is_on_stack(frame: FrameType) -> bool:
    return any(frame is running for running, _ in walk_stack(sys._getframe()))
