"""The two levels on which the old rules of a partition depend."""

from typing import Final

from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.storage.rows import rows_format

UNLIMITED: Final = 1 << 60
"""A number of bytes that no command reaches."""


class Levels:
    """Shared by the parts of one ``OldMachine``.

    Most rules depend on the level of the entry, which can decrease, because a new leader may not
    have known the raised level. A rule that must stay in effect, or that a resumed sweep needs,
    depends on the highest level so far instead.
    """

    def __init__(self) -> None:
        self.entry = OLDEST_LEVEL
        """The level of the entry being applied. Between entries, queries see ``OLDEST_LEVEL``."""
        self.row_format = 1
        """The stored row format, which is that of the highest level of any applied entry."""

    def has_reached(self, level: int) -> bool:
        return self.row_format >= rows_format(level)
