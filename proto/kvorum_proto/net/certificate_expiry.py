"""When to warn that a certificate expires. The Prometheus alert rules use the same limits."""

HOUR_SECONDS = 3600
DAY_SECONDS = 86_400
WARNING_SECONDS = 30 * DAY_SECONDS
SHORT_LIVED_SECONDS = 8 * DAY_SECONDS
"""The lifetime below which a certificate counts as short-lived.

Such a certificate is assumed to be renewed automatically, so the expiry warning is given only when
the renewal is overdue.
"""
OVERDUE_PART = 0.25
"""The fraction of a short-lived certificate's lifetime that remains when the expiry warning starts.

Renewal tools act earlier, when a half or a third of the lifetime remains.
"""


def is_renewal_due(begins: float, ends: float, now: float) -> bool:
    """Return whether a certificate has expired or needs renewal; times are seconds since 1970.

    `begins` is 0 if it is unknown. The certificate then counts as long-lived.
    """
    lifetime = ends - begins
    is_short_lived = lifetime < SHORT_LIVED_SECONDS
    return ends - now <= (lifetime * OVERDUE_PART if is_short_lived else WARNING_SECONDS)


def describe_remaining(seconds: float) -> str:
    """Format a duration for a message, in a suitable unit of time.

    >>> describe_remaining(20 * DAY_SECONDS), describe_remaining(18_000), describe_remaining(45)
    ('20 days', '5 hours', '45 seconds')
    """
    for unit, name in ((DAY_SECONDS, "days"), (HOUR_SECONDS, "hours"), (60, "minutes")):
        if seconds >= 2 * unit:
            return f"{seconds / unit:.0f} {name}"
    return f"{seconds:.0f} seconds"
