"""Checks that a write is rejected for lack of space."""

from contextlib import contextmanager

import pytest

from kvorum import DiskFull


@contextmanager
def raises_disk_full(kv):
    """Expect `DiskFull` without retries. A short timeout could expire before the first response."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kv._caller.dispatcher, "waits_for_space", lambda _: False)
        with pytest.raises(DiskFull):
            yield
