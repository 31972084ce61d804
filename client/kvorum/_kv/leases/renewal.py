"""Decide when to renew each lease and when to consider it lost. This module does no I/O.

A lease expires `ttl` seconds after the cluster applied its last grant or renewal. The client cannot
observe that moment, so it counts from the earlier moment at which it sent the request. The
cluster's clock for leases never runs faster than the client's clock, apart from clock drift. The
client therefore considers a lease lost before the cluster can expire it.

A lease is renewed after a third of its TTL. Leases that are nearly due are renewed in the same
request, so a thousand locks can share one renewal request.

A *stall* is a period in which the client's timer was due, but its event loop did not run. Stalls
only explain a loss, and do not affect renewals.

In all methods, `now` is a monotonic time in seconds, and `timer_at` is when the timer is due.
"""

import math
from collections.abc import Callable, Iterable

RENEWALS_PER_TTL = 3
EARLY_SHARE = 0.5
"""How early a lease may be renewed, as a fraction of its renewal interval."""
RETRY_SHARE = 0.02
"""The delay after a failed renewal, as a fraction of the TTL."""
STALL_SHARE = 0.125
"""The shortest stall that counts, as a fraction of the TTL. A renewal needs only a few iterations
of the event loop, so shorter stalls leave enough time for it.
"""


class KeptAliveLease:
    """The renewal state of one lease in one group. Times are in seconds.

    `since` is when the grant was sent. `ended` is called once, with the reason, if the lease is
    lost while the client is renewing it.
    """

    __slots__ = (
        "before_close",
        "ended",
        "expires_at",
        "group",
        "is_kept",
        "is_overdue",
        "is_renewing",
        "is_revoking",
        "lease",
        "loss",
        "renew_at",
        "stalls",
        "ttl",
        "was_missing",
    )

    def __init__(
        self, group: int, lease: int, *, ttl: float, since: float, ended: Callable[[str], None]
    ) -> None:
        self.group = group
        self.lease = lease
        self.ttl = ttl
        self.ended = ended
        self.before_close: Callable[[], object] | None = None
        """Called before a closing client revokes the lease."""
        self.is_kept = False
        """Whether `Renewals` renews the lease, which is neither lost nor released."""
        self.loss: str | None = None
        """The reason for the loss. It is set before `is_kept` is cleared, so that other threads
        never mistake a lost lease for a released one.
        """
        self.is_overdue = False
        """Whether `overdue` has reported a loss, which a late renewal must not undo."""
        self.is_renewing = False
        """Whether a renewal is in flight."""
        self.is_revoking = False
        """Whether the revocation has started."""
        self.was_missing = False
        """Whether the revocation found that another client had revoked the lease."""
        self.stalls: dict[float, float] = {}
        """The end of each recent stall, by its start. Replaced, because other threads read it."""
        self.expires_at = 0.0
        self.renew_at = 0.0
        self.renewed(since)

    def renewed(self, since: float) -> None:
        """Record a successful grant or renewal whose request was sent at `since`."""
        if since + self.ttl > self.expires_at:
            self.expires_at = since + self.ttl
            self.renew_at = since + self.ttl / RENEWALS_PER_TTL

    def overdue(self, now: float, timer_at: float = math.inf) -> str | None:
        """Return the reason for the loss, also if the TTL has only just passed."""
        is_valid = now < self.expires_at and not self.is_overdue
        if not self.is_kept or is_valid:
            return self.loss
        self.is_overdue = True
        reason = f"it could not be renewed within its ttl of {self.ttl:g} s"
        period = self.ttl - self.ttl / RENEWALS_PER_TTL  # from the due renewal to the expiry
        stalled = 0.0
        for start, end in self.stalls_until(now, timer_at).items():
            stalled += max(0.0, min(end, self.expires_at) - max(start, self.expires_at - period))
        if stalled <= period / 2:
            return reason
        return (
            f"{reason}, because this process was busy or paused, which delayed the renewal by "
            f"at least {stalled:.1f} s; raise the ttl, or avoid blocking the event loop or holding "
            "the GIL"
        )

    def stalls_until(self, now: float, timer_at: float) -> dict[float, float]:
        """Return the stalls since the last renewal was sent, including one that lasts to `now`."""
        since = self.expires_at - self.ttl
        stalls = {start: end for start, end in self.stalls.items() if end > since}
        if now - timer_at >= STALL_SHARE * self.ttl:
            stalls[timer_at] = now
        return stalls

    def is_due(self, now: float) -> bool:
        """Return whether the lease may join a renewal request now."""
        slack = EARLY_SHARE * self.ttl / RENEWALS_PER_TTL
        return not self.is_renewing and self.renew_at - slack <= now


class Renewals:
    """The leases that a client keeps alive.

    >>> renewals = Renewals()
    >>> kept = KeptAliveLease(1, 7, ttl=9.0, since=100.0, ended=print)
    >>> renewals.keep(kept); renewals.wake_at
    103.0
    >>> [kept_lease.lease for kept_lease in renewals.take_due(103.0)]
    [7]
    >>> renewals.answered([kept], [0], 103.0)
    the lease expired or was revoked
    """

    def __init__(self) -> None:
        self._kept: dict[KeptAliveLease, None] = {}
        self.wake_at = float("inf")
        """When to call `take_due` and `end_overdue` next; may be earlier than necessary."""

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, kept_lease: KeptAliveLease) -> None:
        assert not kept_lease.is_kept, "a lease is kept once"
        kept_lease.is_kept = True
        self._kept[kept_lease] = None
        self.wake_at = min(self.wake_at, kept_lease.renew_at)

    def drop(self, kept_lease: KeptAliveLease) -> bool:
        """Stop renewing a lease; return False if it was already lost or dropped."""
        was_kept, kept_lease.is_kept = kept_lease.is_kept, False
        self._kept.pop(kept_lease, None)
        return was_kept

    def kept_leases(self) -> list[KeptAliveLease]:
        return list(self._kept)

    def take_due(self, now: float) -> list[KeptAliveLease]:
        """Return the leases to renew now, and mark their renewals as in flight.

        These leases are not returned again until `answered` or `failed` is called for them.
        """
        # Scanning all leases is acceptable, because it happens only a few times within the shortest
        # TTL. A sorted structure would slow down `keep` and `drop`, which run whenever a lock is
        # acquired or released.
        due = [kept_lease for kept_lease in self._kept if kept_lease.is_due(now)]
        for kept_lease in due:
            kept_lease.is_renewing = True
        self._plan()
        return due

    def answered(
        self, requested: Iterable[KeptAliveLease], ttls_ms: Iterable[int], sent_at: float
    ) -> None:
        """Apply the response to a renewal. A TTL of 0 means that the lease has ended."""
        for kept_lease, ttl_ms in zip(requested, ttls_ms, strict=True):
            kept_lease.is_renewing = False
            if not ttl_ms:
                self._end(kept_lease, "the lease expired or was revoked")
            elif not kept_lease.is_overdue:
                kept_lease.renewed(sent_at)
        self._plan()

    def failed(self, requested: Iterable[KeptAliveLease], now: float) -> None:
        for kept_lease in requested:
            kept_lease.is_renewing = False
            kept_lease.renew_at = now + RETRY_SHARE * kept_lease.ttl
        self._plan()

    def record_stall(self, now: float, timer_at: float) -> None:
        for kept_lease in self._kept:
            kept_lease.stalls = kept_lease.stalls_until(now, timer_at)

    def end_overdue(self, now: float, timer_at: float = math.inf) -> None:
        for kept_lease in self.kept_leases():
            if reason := kept_lease.overdue(now, timer_at):
                self._end(kept_lease, reason)
        self._plan()

    def end_all(self, reason: str) -> None:
        for kept_lease in self.kept_leases():
            self._end(kept_lease, reason)
        self._plan()

    def _end(self, kept_lease: KeptAliveLease, reason: str) -> None:
        if kept_lease.is_kept:
            kept_lease.loss = reason
            self.drop(kept_lease)
            kept_lease.ended(reason)

    def _plan(self) -> None:
        times = (
            kept_lease.expires_at
            if kept_lease.is_renewing
            else min(kept_lease.renew_at, kept_lease.expires_at)
            for kept_lease in self._kept
        )
        self.wake_at = min(times, default=float("inf"))
