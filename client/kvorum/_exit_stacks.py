"""Distinguish an `ExitStack` entry from a `with` statement.

Locks and transactions identify a statement by its lookup of the exit method. In Python 3.14, an
`ExitStack` looks up that method on the class. From 3.15, it looks it up as a statement does.
"""

import sys


def is_lookup_of_stack() -> bool:
    """Return whether an `ExitStack` has called the `__get__` that calls this function."""
    return sys._getframe(2).f_globals.get("__name__") in ("contextlib", "inspect")
