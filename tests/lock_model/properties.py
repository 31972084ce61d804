"""Read the properties of a lock. A separate module, so that a filter can ignore its warnings."""

from contextlib import suppress

from kvorum import InvalidRequest, LockLost


def read_properties(lock):
    for name in ("held", "owned", "remaining", "token", "fence"):
        with suppress(InvalidRequest, LockLost):
            getattr(lock, name)
    lock.lost.is_set()
    repr(lock)


def is_owned(lock):
    """Return `owned`, which may warn needlessly if it is false."""
    return lock.owned
