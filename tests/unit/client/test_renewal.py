"""Tests for the timing of lease renewal and expiry, with a simulated clock."""

from kvorum._kv.leases.renewal import KeptAliveLease, Renewals


class Holder:
    """A lease holder that records loss notifications."""

    def __init__(self) -> None:
        self.renewals = Renewals()
        self.reported: list[tuple[int, str]] = []

    def keep(self, lease: int, *, ttl: float, since: float) -> KeptAliveLease:
        kept_lease = KeptAliveLease(
            1,
            lease,
            ttl=ttl,
            since=since,
            ended=lambda reason: self.reported.append((lease, reason)),
        )
        self.renewals.keep(kept_lease)
        return kept_lease

    def due(self, now: float) -> list[int]:
        return [kept_lease.lease for kept_lease in self.renewals.take_due(now)]


def test_lease_is_renewed_once_at_third_of_ttl() -> None:
    holder = Holder()
    kept_lease = holder.keep(7, ttl=9.0, since=100.0)
    assert holder.renewals.wake_at == 103.0
    assert holder.due(101.0) == []
    assert holder.due(103.0) == [7]
    assert holder.due(104.0) == []
    holder.renewals.answered([kept_lease], [9000], 103.0)
    assert kept_lease.expires_at == 112.0
    assert holder.renewals.wake_at == 106.0


def test_leases_due_soon_are_renewed_together() -> None:
    holder = Holder()
    for lease in range(3):
        holder.keep(lease, ttl=9.0, since=100.0 + lease)
    assert holder.due(103.0) == [0, 1]


def test_ttl_counts_from_send_time_so_client_expires_first() -> None:
    holder = Holder()
    kept_lease = holder.keep(7, ttl=9.0, since=100.0)
    assert holder.due(104.0) == [7]
    assert holder.renewals.wake_at == 109.0
    holder.renewals.end_overdue(108.9)
    assert not holder.reported
    holder.renewals.end_overdue(109.0)
    assert holder.reported == [(7, "it could not be renewed within its ttl of 9 s")]
    holder.renewals.answered([kept_lease], [0], 104.0)
    assert len(holder.reported) == 1, "a loss is reported once"


def test_failed_renewal_is_retried_soon() -> None:
    holder = Holder()
    kept_lease = holder.keep(7, ttl=10.0, since=100.0)
    assert holder.due(104.0) == [7]
    holder.renewals.failed([kept_lease], 104.5)
    assert 104.5 < holder.renewals.wake_at < 105.0
    assert holder.due(holder.renewals.wake_at) == [7]


def test_late_response_does_not_shorten_lease() -> None:
    holder = Holder()
    kept_lease = holder.keep(7, ttl=9.0, since=100.0)
    kept_lease.renewed(106.0)
    kept_lease.renewed(103.0)
    assert kept_lease.expires_at == 115.0


def test_dropped_lease_is_neither_renewed_nor_reported() -> None:
    holder = Holder()
    kept_lease = holder.keep(7, ttl=9.0, since=100.0)
    assert holder.renewals.drop(kept_lease)
    assert not holder.renewals.drop(kept_lease)
    holder.renewals.end_overdue(200.0)
    assert holder.due(200.0) == []
    assert not holder.reported
    assert not holder.renewals
    assert holder.renewals.wake_at == float("inf")


def test_late_renewal_does_not_undo_a_reported_loss() -> None:
    renewals = Renewals()
    reasons: list[str] = []
    kept = KeptAliveLease(1, 7, ttl=9.0, since=100.0, ended=reasons.append)
    renewals.keep(kept)
    requested = renewals.take_due(108.0)
    assert kept.overdue(109.5)
    renewals.answered(requested, [9000], 108.0)
    renewals.end_overdue(109.6)
    assert reasons == ["it could not be renewed within its ttl of 9 s"]
