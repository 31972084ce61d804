"""The clock for leases, which keeps running while the machine is suspended.

On Linux, ``time.monotonic`` and the event loop's clock stop during a suspend. A resumed client
would then assume that it still holds a lock that expired hours ago.
"""

import time

_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""macOS has no CLOCK_BOOTTIME; its CLOCK_MONOTONIC includes suspend time. Windows has neither
clock, and its ``time.monotonic`` includes suspend time.
"""


def boot_time() -> float:
    """Return monotonic seconds from an arbitrary origin, including time spent suspended."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
