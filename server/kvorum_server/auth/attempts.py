"""How often an address may give a wrong password.

Whoever guesses is slowed down where he is, and nobody can lock out others by guessing for them:
nothing is counted against a user. Addresses of IPv6 count by the network, 64 bits, that every
machine has to itself.
"""

from ipaddress import IPv6Address

FAILURES_MAX = 10
"""In a row; then one more every SECONDS_EACH."""
SECONDS_EACH = 6.0
ADDRESSES_MAX = 10_000


class Attempts:
    """Failures by address. ``now`` is in seconds and never goes back.

    >>> attempts = Attempts()
    >>> for _ in range(FAILURES_MAX):
    ...     attempts.failed("10.0.0.1", 100.0)
    >>> attempts.pause("10.0.0.1", 100.0), attempts.pause("10.0.0.1", 106.0)
    (6.0, 0.0)
    >>> attempts.pause("10.0.0.2", 100.0)
    0.0
    """

    def __init__(self) -> None:
        self._forgiven_at: dict[str, float] = {}
        """When all failures of an address will be forgotten."""

    def pause(self, address: str, now: float) -> float:
        """How many seconds an address has to wait before it may try again."""
        over = self._forgiven_at.get(source_of(address), now) - now
        return max(0.0, over - (FAILURES_MAX - 1) * SECONDS_EACH)

    def failed(self, address: str, now: float) -> None:
        """An address has given a wrong password."""
        if len(self._forgiven_at) >= ADDRESSES_MAX:
            self._forgiven_at = {one: at for one, at in self._forgiven_at.items() if at > now}
            if len(self._forgiven_at) >= ADDRESSES_MAX:  # so many guess at once: it begins anew
                self._forgiven_at.clear()
        counted = source_of(address)
        self._forgiven_at[counted] = max(now, self._forgiven_at.get(counted, now)) + SECONDS_EACH


def source_of(address: str) -> str:
    """Return the key under which the failures of an address are counted.

    >>> source_of("192.0.2.77"), source_of("::ffff:192.0.2.77"), source_of("2001:db8:0:1234::1")
    ('192.0.2.77', '192.0.2.77', '2001:0db8:0000:1234')
    """
    if ":" not in address:
        return address
    parsed = IPv6Address(address.partition("%")[0])
    mapped = parsed.ipv4_mapped
    return str(mapped) if mapped else parsed.exploded[:19]
