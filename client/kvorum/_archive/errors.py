"""The base classes of archive errors. `store` and `lookup` define more specific ones."""

from kvorum._errors import KvorumError


class ArchiveError(KvorumError):
    """An archive cannot be read or written, or lacks the requested state."""


class InvalidArchive(ArchiveError):
    """The location or the settings of an archive are invalid or ambiguous."""


class ArchiveIOError(ArchiveError):
    """The store or a temporary file cannot be accessed."""
