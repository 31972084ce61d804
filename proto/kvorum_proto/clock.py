"""The clock for leases, which keeps running while the machine is suspended.

On Linux, ``time.monotonic`` and the event loop's clock stop during a suspend. A resumed client
would then assume that it still holds a lock that expired hours ago.

Unlike ``time.monotonic``, this clock also keeps running in tests that use freezegun.
"""

import time
from functools import partial

_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""CLOCK_BOOTTIME on Linux and CLOCK_MONOTONIC on macOS. None on Windows, where ``time.monotonic``
already includes suspend time.
"""
_monotonic = partial(time.monotonic)  # freezegun would find and replace a plain alias


def boot_time() -> float:
    """Return monotonic seconds from an arbitrary origin."""
    return _monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
