"""Prints the ``kvorum revert`` command that undoes a bulk change."""

import os
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from kvorum import AsyncClient, InvalidRequest, KvorumError, PermissionDenied
from kvorum_cli.internals.features import before_prepared_deletes, common_prefix, readable_point
from kvorum_cli.settings import TLS_VARIABLES, settings
from kvorum_cli.views.output import write_note
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.text.times import MICROSECOND

CONNECTION = ("endpoints", "transport", *TLS_VARIABLES, "user", "password_file")
"""The global options that the printed command repeats, so that it reaches the same keys."""


@dataclass(slots=True)
class UndoHint:
    """The undo of a change to keys that start with `prefix`."""

    prefix: bytes
    options: tuple[str, ...] = ()
    """Additional arguments for ``kvorum revert``."""
    is_wider: bool = False
    """Whether the revert also selects keys that the change did not."""
    is_inexact: bool = False
    """Whether the change may also have deleted values that were written after `point`."""
    writes_ttls: bool = False
    """Whether the change may create keys with a TTL, which a revert does not delete."""
    point: int | datetime | None = None
    """The revision or time to revert to, or None if it is unknown."""

    async def prepare(self, client: AsyncClient) -> None:
        """Record the point to revert to, before the change is made."""
        # `restore_point` needs read permission and correct clocks. The change does not, so it
        # continues without a hint.
        with suppress(InvalidRequest, PermissionDenied):
            self.point = await client.restore_point(prefix=self.prefix)

    async def advance_to_history(self, client: AsyncClient) -> None:
        """If the change was the cluster's first write, move `point` to the start of the history.

        `restore_point` normally makes the first write, but the cluster may have rejected that
        write, for example because of the storage quota.
        """
        if isinstance(self.point, datetime):
            with suppress(KvorumError):  # the change has succeeded, so the command must not fail
                self.point = await readable_point(client, self.prefix, self.point)

    async def advance_to_delete(self, client: AsyncClient) -> None:
        """If `point` is a time, move it to just before the first delete, so that the revert keeps
        the writes since `prepare`.
        """
        self.is_inexact = True
        await self.advance_to_history(client)
        if not isinstance(self.point, datetime):
            return
        with suppress(KvorumError):  # the delete has succeeded, so the command must not fail
            events = await client.history(prefix=self.prefix, since=self.point + MICROSECOND)
            # The events are newest first, so `latest` ends before the oldest delete.
            latest = self.point
            deleted = set()
            put_times = []
            for event in events:
                if event.time and event.kind == "delete":
                    deleted.add(event.key)
                    latest = event.time - MICROSECOND
                elif event.time and event.key in deleted:
                    put_times.append(event.time)
            # A revert to a time keeps the transactions that were prepared before it.
            self.point = max(self.point, await before_prepared_deletes(client, self.prefix, latest))
            # The revert misses a put in the delete's log entry, because both have the same time.
            self.is_inexact = max(put_times, default=self.point) > self.point

    def show(self) -> None:
        """Print the command on standard error, if the earlier state is known."""
        if self.point is None:
            return
        target = self.point.isoformat() if isinstance(self.point, datetime) else str(self.point)
        words = ["--prefix", os.fsdecode(self.prefix)] if self.prefix else ["--everything"]
        words += self.options
        words += ["--to", target]
        chosen = settings()
        for field in CONNECTION:
            if (value := getattr(chosen, field)) is not None:
                words += [f"--{field.replace('_', '-')}", value]
        # Unlike the other settings, a namespace is printed even if it comes from the environment.
        if chosen.namespace is False:
            words.append("--no-namespace")
        elif chosen.namespace_or_default:
            words += ["--namespace", chosen.namespace_or_default]
        caution = " (check its preview for other keys)" if self.is_wider else ""
        omitted = []
        if self.writes_ttls:
            omitted.append("new keys with a TTL")
        if self.is_inexact:
            omitted.append("values written during the delete")
        if omitted:
            caution += f", except for {' and '.join(omitted)}"
        write_note(f"to undo{caution}: kvorum revert {' '.join(map(as_typed, words))}")


def shell_prefix(first: bytes, second: bytes) -> bytes:
    """Return the longest common prefix that a shell can pass as an argument."""
    return common_prefix([first, second]).partition(b"\0")[0]


def range_prefix(start: bytes, end: bytes) -> bytes:
    """Return a `shell_prefix` of the keys in [`start`, `end`)."""
    if end and end[-1]:  # `end` is exclusive: ["a/", "a0") has the prefix "a/"
        end = end[:-1] + bytes([end[-1] - 1])
    return shell_prefix(start, end)
