"""Tests of the lease checker, which must detect leases that expire wrongly or too early."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.overdue import OverdueKeys
from kvorum_server.types import Entry, EntryKind
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.lease_clock import ExpiredLease, check_lease_durations
from tests.simulator.checks.leases import (
    PRIVATE,
    Expire,
    Expired,
    Grant,
    Granted,
    KeepAlive,
    Renewed,
    Revoke,
    Revoked,
)
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import (
    Increment,
    Item,
    Operation,
    Outcome,
    Put,
    Rejected,
    Transaction,
    Written,
)
from tests.simulator.checks.replay import Replay, replay
from tests.simulator.checks.traits import revision_of, without_revisions
from tests.simulator.checks.translation import submission_of
from tests.simulator.mutants.leases import expire_renewed_lease
from tests.simulator.world.scheduler import MILLISECOND
from tests.simulator.world.world import Times


def outcomes(*operations: Operation) -> tuple[ModelState, list[Outcome]]:
    """Apply `operations` to a new model and return the model and the outcomes."""
    model, results = ModelState.numbered(), []
    for operation in operations:
        model, outcome = model.apply(operation)
        results.append(outcome)
    return model, results


def test_model_tracks_keys_of_lease() -> None:
    guarded = Transaction(((b"b", None),), (Put(b"b", b"2", lease=5),), ())
    model, results = outcomes(
        Grant(5, 100),
        Grant(5, 100),
        Put(b"a", b"1", lease=5),
        guarded,
        Put(b"c", b"3", lease=6),
        Put(b"d", b"4", ttl_ms=50),
        KeepAlive((5, 6)),
    )
    assert results[:3] == [Granted(5, 100), Rejected(wire.LEASE_EXISTS), Written(2)]
    assert results[4:] == [Rejected(wire.LEASE_NOT_FOUND), Written(4), Renewed((100, 0))]
    leases = {item.key: item.lease for item in model.items}
    assert leases == {b"a": 5, b"b": 5, b"d": PRIVATE}
    ended, outcome = model.apply(Expire((b"d", 5, 7), 10))
    assert (ended.revision, ended.items, ended.leases, outcome) == (5, (), (), Expired())


def test_model_revokes_large_lease_in_steps() -> None:
    puts = [Put(b"%d" % n, b"", lease=5) for n in range(3)]
    model, results = outcomes(Grant(5, 100), *puts, Revoke(5, 2), KeepAlive((5,)), Expire((5,), 2))
    assert results[4:] == [Revoked(5, 2, is_ending=True), Renewed((0,)), Expired()]
    assert (model.revision, model.items, model.leases) == (6, (), ())


def test_a_sequential_put_is_named_after_its_revision() -> None:
    model, results = outcomes(Put(b"q/", b"1", sequential=True))
    key = b"q/0000000000000002"
    assert results == [Written(2, key)]
    assert model.items == (Item(key, b"1", 2, 2, 1),)


def test_lease_outcome_has_revision_only_if_keys_were_deleted() -> None:
    assert revision_of(Revoked(7, 1, is_ending=False)) == 7
    assert revision_of(Renewed((1,))) is None
    assert without_revisions(Revoked(7, 1, is_ending=False)) == Revoked(0, 1, is_ending=False)


# --- The log ---


def log(*steps: tuple[int, Operation | Sequence[int]]) -> list[Entry]:
    """Build a log with one entry for each (timestamp, operation) pair in `steps`.

    An operation may also be a list of lease IDs, which becomes a command to expire those leases.
    """
    entries = []
    for index, (stamp, step) in enumerate(steps, 1):
        if isinstance(step, Sequence):
            submission = wire.Submission(lease_expire=wire.LeaseExpire(leases=step))
        else:
            submission = submission_of(step)
        payload = wire.CommandBatch(submissions=[submission]).SerializeToString()
        entries.append(Entry(index, 1, EntryKind.COMMANDS, stamp, FEATURE_LEVEL, payload))
    return entries


def replay_entries(entries: list[Entry]) -> Replay:
    return replay(1, Config(), entries, {})


def test_expiry_command_ends_only_overdue_leases() -> None:
    put = Put(b"a", b"1", ttl_ms=100)
    private = 3 << 10
    replayed = replay_entries(
        log(
            (0, Grant(5, 100)),
            (50, KeepAlive((5,))),
            (60, put),
            (100, [5, private]),
            (150, [5, private]),
            (160, [private]),
        )
    )
    expired_leases = [
        (expired.lease, expired.renewed.index, expired.ended.index)
        for expired in replayed.clock.expired_leases
    ]
    assert expired_leases == [(5, 2, 5), (b"a", 3, 6)]
    assert replayed.model.leases == ()


def test_expiry_command_leaves_lease_beyond_key_limit() -> None:
    steps = log(
        (0, Grant(5, 100)),
        (0, Grant(6, 100)),
        *((0, Put(key, b"1", lease=lease)) for key, lease in ((b"a", 5), (b"b", 5), (b"c", 6))),
        (100, [5, 6]),
    )
    replayed = replay(1, Config(range_keys_max=2), steps, {})
    assert [item.key for item in replayed.model.items] == [b"c"]


def test_private_lease_ended_in_its_own_entry_is_not_confused_with_another() -> None:
    """One entry puts a key with a TTL, which creates a lease, and then moves the key to lease 5.

    The checker must not mistake lease 5 for the lease that the first put created.
    """
    grant, expire = log((0, Grant(5, 1000)), (1000, [5]))
    batch = wire.CommandBatch(
        submissions=map(submission_of, (Put(b"a", b"1", ttl_ms=5000), Put(b"a", b"2", lease=5)))
    )
    both = Entry(2, 1, EntryKind.COMMANDS, 10, FEATURE_LEVEL, batch.SerializeToString())
    end = Entry(3, 1, EntryKind.COMMANDS, 1000, FEATURE_LEVEL, expire.payload)
    replayed = replay_entries([grant, both, end])
    assert [expired.lease for expired in replayed.clock.expired_leases] == [5]


def test_a_private_lease_keeps_its_name_when_its_key_is_incremented_in_the_same_entry() -> None:
    commands = [submission_of(Put(b"a", b"1", ttl_ms=100)), submission_of(Increment(b"a", 1))]
    batch = wire.CommandBatch(submissions=commands)
    both = Entry(1, 1, EntryKind.COMMANDS, 0, FEATURE_LEVEL, batch.SerializeToString())
    (expire,) = log((100, [1 << 10]))
    replayed = replay_entries([both, replace(expire, index=2)])
    assert replayed.model.items == ()


def test_write_that_keeps_an_overdue_key_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    entries = log((0, Put(b"a", b"7", ttl_ms=100)), (100, Increment(b"a", 1)))
    replayed = replay_entries(entries)
    assert [expired.lease for expired in replayed.clock.expired_leases] == [b"a"]
    monkeypatch.setattr(OverdueKeys, "expire", lambda self, command: 0)
    with pytest.raises(Violation, match="value=8"):
        replay_entries(entries)


def test_expiry_of_renewed_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    entries = log((0, Grant(5, 100)), (50, KeepAlive((5,))), (100, [5]))
    assert replay_entries(entries).model.leases
    expire_renewed_lease(monkeypatch)
    with pytest.raises(Violation, match="entry 3: 0 leases, expected 1"):
        replay_entries(entries)


# --- Real time ---


def check(
    elapsed_ms: float, *, clock_drift: float = 0.0, jumps: Sequence[int] = (), terms: int = 0
) -> None:
    """Raise Violation if `elapsed_ms` after a renewal is too early for a 100 ms lease to expire."""
    first = Entry(1, 1, EntryKind.COMMANDS, 0, FEATURE_LEVEL, b"")
    last = Entry(2, 1 + terms, EntryKind.COMMANDS, 0, FEATURE_LEVEL, b"")
    end = int(elapsed_ms * MILLISECOND)
    check_lease_durations(
        [ExpiredLease(5, 100, first, last)],
        Times({(1, 1): 0, (2, 1 + terms): end}, [jump * MILLISECOND for jump in jumps]),
        clock_drift=clock_drift,
        jump=40 * MILLISECOND,
    )


def test_early_lease_expiry_is_detected() -> None:
    check(100)
    check(98)
    with pytest.raises(Violation, match="lease 5 of 100 ms"):
        check(97)
    with pytest.raises(Violation, match="lease 5 of 100 ms"):
        check(60, jumps=[200])


def test_clock_drift_and_jumps_are_tolerated() -> None:
    check(90, clock_drift=0.1)
    check(58, jumps=[30])
    check(94, terms=2)
