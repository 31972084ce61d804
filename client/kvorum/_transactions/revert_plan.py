"""A `Revert` that was pickled before release 0.6 refers to `Spool` in this module."""

from kvorum._undo.plan import Spool

__all__ = ["Spool"]
