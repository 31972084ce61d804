"""Pass the fence of a hold to a command, and the option ``--holding``.

The client library obeys the fences that a process inherits, and explains their markers.
"""

import asyncio
import functools
import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import click

from kvorum_cli.exits import Stop
from kvorum_cli.internals.keys import (
    FENCES_VARIABLE,
    Fence,
    InvalidRequest,
    child_variables,
    inherited_fences,
    is_exclusive,
    script_fence,
    unfenced,
)

if TYPE_CHECKING:
    from kvorum import Job, Lock

TOUCH_SECONDS = 3600
_SDK_OPT_OUT = f"use 'with kvorum.unfenced():', or unset {FENCES_VARIABLE}"
_OPT_OUT = f"pass --no-holding, or run 'unset {FENCES_VARIABLE}'"


class CommandFence:
    """The fence of one command. It stays in effect after the block, unless `end` is called."""

    def __init__(self) -> None:
        self._marker: str | None = None
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def start(self, held: Lock | Job) -> dict[str, str]:
        """Return the variables that fence the command with `held`."""
        fence = script_fence(held)
        if is_exclusive(fence):
            with suppress(OSError):  # the fence then outlasts the command
                descriptor, self._marker = tempfile.mkstemp(prefix="kvorum-fence-")
                os.close(descriptor)
                self._touch(self._marker)
        return child_variables(fence, self._marker)

    def _touch(self, marker: str) -> None:
        """Keep `marker` from the system's removal of old temporary files."""
        with suppress(OSError):
            os.utime(marker)
        self._timer = asyncio.get_running_loop().call_later(TOUCH_SECONDS, self._touch, marker)

    def end(self) -> None:
        """Let the daemons that the command has started write freely."""
        if self._marker is not None:
            Path(self._marker).unlink(missing_ok=True)


def holding_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--holding/--no-holding`` to `command`.

    `command` must pass its argument `holding`, which is None without ``--holding``, to each write.
    """

    @click.option(
        "--holding/--no-holding",
        default=None,
        help="Exit with 7 if any enclosing hold has ended, or ignore all. "
        "[locks, leaderships and grouped jobs]",
    )
    @functools.wraps(command)
    def fenced(holding: bool | None, **arguments: Any) -> None:
        if holding is False:
            with unfenced():
                command(holding=None, **arguments)
            return
        fences = _checked_fences(is_required=bool(holding))
        try:
            command(holding=fences if holding else None, **arguments)
        except Stop as stop:
            stop.args = (str(stop).replace(_SDK_OPT_OUT, _OPT_OUT),)
            raise

    return fenced


def _checked_fences(*, is_required: bool) -> list[Fence]:
    try:
        fences = inherited_fences()
    except InvalidRequest as error:
        raise click.UsageError(f"{error}, or pass --no-holding") from None
    if is_required and not fences:
        raise click.UsageError(
            f"--holding needs a lock, but {FENCES_VARIABLE} is not set; run this command under "
            "'kvorum lock', 'kvorum elect' or 'kvorum queue pop'"
        )
    return fences
