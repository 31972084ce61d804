"""The clock for leases, which keeps running while the machine is suspended.

On Linux, ``time.monotonic`` and the event loop's clock stop during a suspend. A resumed client
would then assume that it still holds a lock that expired hours ago.

Unlike ``time.monotonic``, this clock also keeps running in tests that use freezegun.
"""

import time
from collections.abc import Callable
from functools import partial

_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""CLOCK_BOOTTIME on Linux and CLOCK_MONOTONIC on macOS. None on Windows, where ``time.monotonic``
already includes suspend time.
"""

# A `partial` is faster than a function, and freezegun would find and replace a plain alias.
boot_time: Callable[[], float] = (
    partial(time.monotonic) if _CLOCK is None else partial(time.clock_gettime, _CLOCK)
)
"""Returns monotonic seconds from an arbitrary origin."""
