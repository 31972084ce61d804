"""Open the source of ``kvorum backup restore``: a file, a stream, or an archive at a time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import click

from kvorum_cli.commands.kv import Point
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore_process import Options
from kvorum_cli.input_files import open_input
from kvorum_cli.internals import revision_hint
from kvorum_cli.internals.archive import ArchivedState, archived_state
from kvorum_cli.views.output import (
    write_note,
)
from kvorum_proto.files.user_files import STANDARD_STREAM, scratch_near, seekable
from kvorum_proto.text.times import RelativeTime


@contextmanager
def from_file(options: Options, data: Path) -> Iterator[tuple[Options, ArchivedState | None]]:
    """Like `from_archive`, for a backup file. The state is None, and `options` gets a stream only
    if a subprocess cannot open the file by name.
    """
    file = options.file
    # A path such as /dev/stdin or /dev/fd/3 refers to a descriptor of this process.
    if file != STANDARD_STREAM and file.is_file() and not file.is_relative_to("/dev"):
        yield options, None
        return
    with open_input(file) as opened, seekable(opened, data) as stream:
        yield replace(options, stream=stream), None


@contextmanager
def from_archive(
    options: Options, location: str, to: str | None, data: Path, *, is_shared: bool
) -> Iterator[tuple[Options, ArchivedState | None]]:
    """Yield `options` with the state at `to` as its stream, and that state."""
    point = None if to is None else Point().convert(to, None, None)
    if is_shared and isinstance(point, RelativeTime):
        raise click.UsageError("--to must be the same time on every machine, so not an age")
    if isinstance(point, int):
        raise click.UsageError(f"with an archive, --to must be a time{revision_hint(point)}")
    with ExitStack() as stack:
        with progress_bar("reading") as show:
            state = stack.enter_context(
                archived_state(location, point, warn, scratch_near(data), show)
            )
        if options.revision_min is not None and options.revision_min <= state.last_revision:
            raise click.UsageError(
                f"--revision-min would reuse fencing tokens, because the archive reaches revision "
                f"{state.last_revision}; give the output of 'date +%s%6N'"
            )
        write_note(f"restoring from {state.source}")
        options = replace(options, stream=state.file, revision_above=state.last_revision)
        yield options, state


def warn(text: str) -> None:
    write_note(f"warning: {text}")
