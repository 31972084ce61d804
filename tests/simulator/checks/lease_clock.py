"""Checks that leases do not expire early, by log time or by real (simulated) time.

*Log time* is the timestamp that the leader writes into each log entry. A lease's deadline is the
log time of its grant or last renewal, plus its TTL. ``LeaseClock`` computes these deadlines and
decides which leases an expiry entry may end. It uses the outcomes of the reference model, not the
product's tables.

Log time comes from the leaders' clocks, so real time needs a separate check. A client may rely on
its lease for one TTL after it requests a renewal. The simulator records when each entry was first
appended to any log, which is never before the request. The check requires at least one TTL between
the first append of the last renewal and the first append of the expiry, regardless of leader
changes and pauses. It tolerates the seed's clock drift, a rounding error of up to 2 ms per term,
and up to one election timeout per clock jump.

Eventual expiry is checked elsewhere: a run ends only when all leases are gone, and
``idle_log_time.py`` checks that log time advances in an idle cluster.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from kvorum_server.types import Entry
from tests.simulator.checks.checkers import require
from tests.simulator.checks.leases import Expire, Granted, KeepAlive, LeaseName, Renewed, Revoke
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import Operation, Outcome, Put, Written
from tests.simulator.world.scheduler import MILLISECOND
from tests.simulator.world.world import Times

ROUNDING = 2 * MILLISECOND
"""Leaders round time to milliseconds."""


@dataclass(frozen=True, slots=True)
class ExpiredLease:
    """An expired lease, with the entries of its last renewal and its expiry."""

    lease: LeaseName
    ttl_ms: int
    renewed: Entry
    ended: Entry


@dataclass(slots=True)
class LeaseClock:
    """Tracks the deadlines of all leases during log replay."""

    expired_leases: list[ExpiredLease] = field(default_factory=list)
    """All leases that have expired."""
    _deadlines: dict[LeaseName, int] = field(default_factory=dict)
    _renewals: dict[LeaseName, tuple[int, Entry]] = field(default_factory=dict)
    """The TTL of each lease and the entry that last renewed it."""
    _keys: dict[int, bytes] = field(default_factory=dict)
    """Maps the ID of each lease that a put with a TTL created to the key of that put."""

    def named(self, identity: int, key: bytes) -> None:
        """Record that a put of `key` with a TTL created the lease with the ID `identity`."""
        self._keys = {one: other for one, other in self._keys.items() if other != key}
        self._keys[identity] = key

    def over(self, requested: Expire, stamp: int) -> Expire:
        """Return a copy of the expiry command `requested` that lists only the overdue leases.

        A lease is overdue if its deadline is at or before `stamp`, the timestamp of the command's
        log entry.
        """
        names = (
            self._keys.get(lease, lease) for lease in requested.leases if isinstance(lease, int)
        )
        return replace(
            requested, leases=tuple(name for name in names if self.is_overdue(name, stamp))
        )

    def is_overdue(self, lease: LeaseName, stamp: int) -> bool:
        """Return whether the deadline of `lease` is at or before `stamp`."""
        return self._deadlines.get(lease, 0) <= stamp

    def executed(
        self,
        entry: Entry,
        operation: Operation,
        outcome: Outcome,
        before: ModelState,
        after: ModelState,
    ) -> None:
        """Update the deadlines after a command of `entry` was executed."""
        match operation, outcome:
            case _, Granted(lease, ttl_ms):
                self._renew(lease, ttl_ms, entry)
            case KeepAlive(leases), Renewed(ttls_ms):
                for renewed, ttl_ms in zip(leases, ttls_ms, strict=True):
                    if ttl_ms:
                        self._renew(renewed, ttl_ms, entry)
            case Put(), Written() if operation.ttl_ms:
                self._renew(outcome.key or operation.key, operation.ttl_ms, entry)
            case Revoke(lease), _:
                self._deadlines[lease] = 0
            case Expire(names), _:
                for name in names:
                    if _is_alive(before, name) and not _is_alive(after, name):
                        self.expired_leases.append(ExpiredLease(name, *self._renewals[name], entry))
                        self._deadlines[name] = 0

    def _renew(self, lease: LeaseName, ttl_ms: int, entry: Entry) -> None:
        self._renewals[lease] = (ttl_ms, entry)
        self._deadlines[lease] = entry.stamp + ttl_ms


def _is_alive(model: ModelState, lease: LeaseName) -> bool:
    if isinstance(lease, bytes):
        return bool(model.keys_under(lease))
    return any(one.identity == lease and not one.is_ending for one in model.leases)


def check_lease_durations(
    expired_leases: Sequence[ExpiredLease], times: Times, *, clock_drift: float, jump: float
) -> None:
    """Raise Violation if a lease expired before its TTL had passed in real time.

    Each forward jump of a node's clock may shorten a lease by up to `jump` microseconds.
    """
    appended, clock_jumps = times.appended, times.clock_jumps
    for expired in expired_leases:
        begin = appended[expired.renewed.index, expired.renewed.term]
        end = appended[expired.ended.index, expired.ended.term]
        jumps = bisect_right(clock_jumps, end) - bisect_left(clock_jumps, begin)
        rounding = ROUNDING * (1 + expired.ended.term - expired.renewed.term)
        minimum = expired.ttl_ms * MILLISECOND / (1 + clock_drift) - rounding - jumps * jump
        require(
            end - begin >= minimum,
            f"lease {expired.lease!r} of {expired.ttl_ms} ms expired early: renewed by entry "
            f"{expired.renewed.index} and expired by entry {expired.ended.index}, only "
            f"{(end - begin) / MILLISECOND:g} ms later",
        )


def check_log_time_rate(
    log: Sequence[Entry], times: Times, *, clock_drift: float, jump: float
) -> None:
    """Raise Violation if the timestamps of log entries advanced faster than real time.

    Every two consecutive entries are compared, even if different leaders wrote them.
    """
    appended, clock_jumps = times.appended, times.clock_jumps
    for before, after in pairwise(log):
        begin, end = (appended[entry.index, entry.term] for entry in (before, after))
        jumps = bisect_right(clock_jumps, end) - bisect_left(clock_jumps, begin)
        passed = (after.stamp - before.stamp) * MILLISECOND
        maximum = max(0, end - begin) * (1 + clock_drift) + 2 * ROUNDING + jumps * jump
        require(
            passed <= maximum,
            f"log time ran fast: it advanced by {passed / MILLISECOND:g} ms between the entries "
            f"{before.index} and {after.index}, but only {(end - begin) / MILLISECOND:g} ms "
            "elapsed",
        )
