"""Open the source of ``kvorum backup restore``: a file, a stream, or an archive at a time."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path

import click

from kvorum import InvalidRequest
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore_access import AccessChoice, combined
from kvorum_cli.commands.restore_process import Options
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import open_input
from kvorum_cli.internals.archive import ArchivedState, archived_state, preceding
from kvorum_cli.views.output import write_note
from kvorum_proto.credentials.access_changes import AccessChanges
from kvorum_proto.files.user_files import STANDARD_STREAM, scratch_near, seekable
from kvorum_proto.text.times import RelativeTime, to_microseconds


@dataclass(frozen=True, slots=True)
class Source:
    """An open source. Only an archive has a `state` and an `access`."""

    options: Options
    state: ArchivedState | None = None
    access: AccessChoice | None = None

    @property
    def later_access(self) -> AccessChanges | None:
        return self.access.changes if self.access else None

    def json_fields(self, on_node: AccessChanges | None = None) -> dict[str, object]:
        """Return the fields of the report. `on_node` has the changes in the node's old catalog."""
        found = [changes for changes in (self.later_access, on_node) if changes]
        fields: dict[str, object] = {"time": self.state.time.isoformat()} if self.state else {}
        if self.state or found:
            fields["access"] = self.options.access or "restored"
            fields["later_access"] = asdict(combined(found)) if found else None
        return fields


def is_plain_file(file: Path | str) -> bool:
    """Return whether a subprocess can open the source by name, so that it needs no copy."""
    if isinstance(file, str):
        return False
    # A path such as /dev/stdin or /dev/fd/3 refers to a descriptor of this process.
    return file != STANDARD_STREAM and file.is_file() and not file.is_relative_to("/dev")


@contextmanager
def from_file(options: Options, data: Path | None) -> Iterator[Source]:
    """Open a backup file. `options` gets a stream only if a subprocess cannot open it by name."""
    file = options.file
    if is_plain_file(file):
        yield Source(options)
        return
    with (
        open_input(file) as opened,
        seekable(opened, data) if data else nullcontext(opened) as stream,
    ):
        yield Source(replace(options, stream=stream))


@contextmanager
def from_archive(
    options: Options,
    access: AccessChoice,
    time: datetime | None,
    data: Path | None,
    *,
    is_before: bool,
) -> Iterator[Source]:
    """Open the state of an archive at `time`, or before the change at that time."""
    location = access.location
    history_of = None
    if is_before and time and not isinstance(time, RelativeTime):  # an age names no change
        history_of = _any_key
        time = preceding(location, history_of, to_microseconds(time))
    scratch = scratch_near(data) if data else None
    with ExitStack() as stack:
        try:
            with progress_bar("reading") as show:
                state = stack.enter_context(
                    archived_state(location, time, _warn, scratch, show, history_of, access.users)
                )
        except InvalidRequest as error:  # no state precedes exactly that change
            raise Stop(Exit.REFUSED, str(error)) from None
        last_revision = state.sequel().last_revision
        if options.revision_min is not None and options.revision_min <= last_revision:
            raise click.UsageError(
                f"--revision-min would reuse fencing tokens, because the archive reaches revision "
                f"{last_revision}; give the output of 'date +%s%6N'"
            )
        write_note(f"restoring from {state.source}")
        access.report()
        options = replace(
            options, stream=state.file, revision_above=last_revision, is_archived=True
        )
        yield Source(options, state, access)


def _any_key(_key: bytes) -> bool:
    return True


def _warn(text: str) -> None:
    write_note(f"warning: {text}")
