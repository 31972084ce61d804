"""The fences that a process inherits from `kvorum lock`, `elect` or `queue pop`.

They fence all threads. A daemon may outlive the command that has started it, and the cluster does
not record why a hold has ended. The CLI therefore creates a temporary file, the *marker*, and
deletes it if the command succeeds, before the release. A process that can see this deletion is no
longer fenced. Any other process stays fenced, such as one on another machine.
"""

import json
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from kvorum._errors import InvalidRequest
from kvorum._kv.fences.enclosing import OPT_OUT, FencedBlock, State, no_loss
from kvorum._kv.fences.fence import Fence

FENCES_VARIABLE = "KVORUM_FENCES"
"""The fences of the enclosing commands, outermost first and separated by spaces."""
MARKERS_VARIABLE = "KVORUM_FENCE_MARKERS"
"""A JSON object with the path and the `_place` of each fence's marker."""


class _Inherited(FencedBlock):
    __slots__ = ("_marker",)

    remedy = f"{OPT_OUT}, or unset {FENCES_VARIABLE}"

    def __init__(self, fence: Fence, marker: list[str] | None) -> None:
        super().__init__()
        self._marker = marker
        self.start(fence, no_loss, fence._job_subject)  # only a node can detect the loss

    def was_released(self) -> bool:
        if self._marker is not None and self.state is not State.ENDED:
            path, place = self._marker
            with suppress(OSError):
                if not os.path.lexists(path) and _place(path) == place:
                    self.state = State.ENDED
        return self.state is State.ENDED


def _place(marker: str) -> str:
    """Identify the directory of `marker`. Raise OSError if its files cannot be checked."""
    directory = os.stat(os.path.join(os.path.dirname(marker), os.curdir))
    return f"{socket.gethostname()} {directory.st_dev} {directory.st_ino}"


def inherited_fences() -> list[Fence]:
    """Return all fences in the environment, including those of holds that exclude nobody."""
    return _fences(os.environ.get(FENCES_VARIABLE, ""))


def inherited_blocks() -> Sequence[FencedBlock]:
    """Return the inherited holds that fence writes by default."""
    fences = os.environ.get(FENCES_VARIABLE)
    if not fences:
        return ()
    blocks = _blocks(fences, os.environ.get(MARKERS_VARIABLE, ""))
    return [block for block in blocks if not block.was_released()]


@lru_cache(maxsize=1)
def _blocks(fences: str, markers: str) -> list[FencedBlock]:
    by_fence = _markers(markers)
    exclusive = filter(is_exclusive, _fences(fences))
    return [_Inherited(fence, by_fence.get(str(fence))) for fence in exclusive]


def _fences(text: str) -> list[Fence]:
    try:
        return [Fence.parse(word) for word in text.split()]
    except InvalidRequest:
        raise InvalidRequest(
            f"{FENCES_VARIABLE} is {text!r}, which is not a list of fences; to write without a "
            f"lock, unset {FENCES_VARIABLE}"
        ) from None


def _markers(text: str) -> dict[str, list[str]]:
    try:
        return dict(json.loads(text))
    except TypeError, ValueError:  # without a marker, a fence stays in effect
        return {}


def is_exclusive(fence: Fence) -> bool:
    _, kind, _, holder = fence._key.split(b"\0")
    is_shared = kind in (b"queue", b"semaphore") or holder.startswith(b"read/")
    return bool(fence._job_subject) or not is_shared


def child_variables(fence: Fence, marker: str | None) -> dict[str, str]:
    """Return the variables that add `fence` to those that this process has inherited."""
    markers = _markers(os.environ.get(MARKERS_VARIABLE, ""))
    if marker is not None:
        markers[str(fence)] = [marker, _place(marker)]
    return {
        FENCES_VARIABLE: f"{os.environ.get(FENCES_VARIABLE, '')} {fence}".strip(),
        MARKERS_VARIABLE: json.dumps(markers),
    }
