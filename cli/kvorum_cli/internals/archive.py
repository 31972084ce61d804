"""The parts of the SDK's private archive package that the CLI uses."""

from kvorum._archive.inspection import Report, inspect_archive
from kvorum._archive.lookup import is_archive, open_archives, open_store, time_text
from kvorum._archive.named_changes import preceding
from kvorum._archive.sequel import Sequel
from kvorum._archive.state import ArchivedState, archived_state

__all__ = [
    "ArchivedState",
    "Report",
    "Sequel",
    "archived_state",
    "inspect_archive",
    "is_archive",
    "open_archives",
    "open_store",
    "preceding",
    "time_text",
]
