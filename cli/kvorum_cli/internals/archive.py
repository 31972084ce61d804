"""The parts of the SDK's private archive package that the CLI uses."""

from kvorum._archive.archiver import Archiver
from kvorum._archive.change_feed import ChangeFeed
from kvorum._archive.inspection import Report, inspect_archive
from kvorum._archive.lookup import is_archive, open_archives, open_store, time_text
from kvorum._archive.named_changes import preceding
from kvorum._archive.options import Options
from kvorum._archive.reporter import reported_location
from kvorum._archive.sequel import Sequel
from kvorum._archive.state import ArchivedState, archived_state

__all__ = [
    "ArchivedState",
    "Archiver",
    "ChangeFeed",
    "Options",
    "Report",
    "Sequel",
    "archived_state",
    "inspect_archive",
    "is_archive",
    "open_archives",
    "open_store",
    "preceding",
    "reported_location",
    "time_text",
]
