"""Rate limiting of failed logins by source address.

Failures count against the address, never against the user, so an attacker cannot lock a user out.
IPv6 addresses are grouped by /64 network, because one machine usually controls a whole /64.
"""

from ipaddress import IPv6Address

FAILURES_MAX = 10
"""The number of failed logins that one client address may make in quick succession. After that, the
address gets one attempt every SECONDS_PER_FAILURE seconds.
"""
SECONDS_PER_FAILURE = 6.0
ADDRESSES_MAX = 10_000


class Attempts:
    """The recent failures of each address. `now` is monotonic time in seconds.

    >>> attempts = Attempts()
    >>> for _ in range(FAILURES_MAX):
    ...     attempts.failed("10.0.0.1", 100.0)
    >>> attempts.wait_seconds("10.0.0.1", 100.0), attempts.wait_seconds("10.0.0.1", 106.0)
    (6.0, 0.0)
    >>> attempts.wait_seconds("10.0.0.2", 100.0)
    0.0
    """

    def __init__(self) -> None:
        self._expires_at: dict[str, float] = {}
        """The time at which each address's count of failures is back at zero. Each failure
        postpones that time by SECONDS_PER_FAILURE.
        """

    def wait_seconds(self, address: str, now: float) -> float:
        """Return how long `address` must wait before its next login attempt."""
        remaining = self._expires_at.get(source_of(address), now) - now
        # After FAILURES_MAX - 1 failures, one more attempt is still allowed without waiting.
        return max(0.0, remaining - (FAILURES_MAX - 1) * SECONDS_PER_FAILURE)

    def failed(self, address: str, now: float) -> None:
        if len(self._expires_at) >= ADDRESSES_MAX:
            self._expires_at = {
                source: expiry for source, expiry in self._expires_at.items() if expiry > now
            }
            if len(self._expires_at) >= ADDRESSES_MAX:  # still full: reset to bound memory
                self._expires_at.clear()
        source = source_of(address)
        self._expires_at[source] = max(now, self._expires_at.get(source, now)) + SECONDS_PER_FAILURE


def source_of(address: str) -> str:
    """Return the key for counting failed logins: the IPv4 address, or the IPv6 /64 prefix.

    >>> source_of("192.0.2.77"), source_of("::ffff:192.0.2.77"), source_of("2001:db8:0:1234::1")
    ('192.0.2.77', '192.0.2.77', '2001:0db8:0000:1234')
    """
    if ":" not in address:
        return address
    parsed = IPv6Address(address.partition("%")[0])
    mapped = parsed.ipv4_mapped
    return str(mapped) if mapped else parsed.exploded[:19]  # the first four groups
