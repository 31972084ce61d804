"""A frozen partition changes no key or lease, except by finishing a prepared transaction."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import FROZEN, Query, Submission
from kvorum_server.config.options import Config
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import OTHER, PRIMARY, decide, finish, prepare, puts

PUT = {"key": b"new", "value": b"1"}
RENEWAL = {"lease_keep_alive": {"leases": [7]}}
CHANGES = [
    {"put": PUT},
    {"delete": {"key": b"leased"}},
    {"delete_range": {"key": b"a", "range_end": b"z"}},
    {"increment": {"key": b"new", "by": 1}},
    {"txn": {"success": [{"txn": {"success": [{"put": PUT}]}}]}},
    {"add_jobs": {"queue": b"queue", "values": [b"job"]}},
    {"claim": {"queue": b"queue", "lease": 8, "ttl_ms": 2000}},
    {"lease_grant": {"lease": 8, "ttl_ms": 2000}},
    {"lease_revoke": {"lease": 7}},
    {"lease_expire": {"leases": [7]}},
    RENEWAL,
]


def epoch(number):
    return Submission(freeze={"epoch": number})


@pytest.fixture
def group():
    harness = Harness(Config(), group=OTHER)
    harness.do(Submission(lease_grant={"lease": 7, "ttl_ms": 2000}))
    harness.do(Submission(put={"key": b"leased", "lease": 7}))
    harness.do(Submission(put={"key": b"expiring", "ttl_ms": 2000}))
    return harness


@pytest.mark.parametrize("command", CHANGES, ids=lambda command: next(iter(command)))
def test_change_is_rejected_in_the_same_entry_and_after_a_restart(group, command):
    revision = group.machine.status().revision
    assert group.apply(epoch(1), Submission(**command))[1].error.code == FROZEN
    group.restart()
    assert group.do(Submission(**command)).error.code == FROZEN
    assert group.machine.status().revision == revision


def test_expiry_pauses_until_the_resume(group):
    group.do(epoch(1))
    group.do(Submission(delete={"key": b"expiring"}), stamp=60_000)
    assert not any(due.HasField("lease_expire") for due in group.machine.maintenance(60_000))
    assert group.machine.read(Query(get={"key": b"expiring"}), 60_000).get.HasField("item")
    group.do(epoch(2))
    group.apply(*group.machine.maintenance(60_000))
    assert [group.get(b"leased"), group.get(b"expiring")] == [None, None]


def test_late_freeze_has_no_effect_and_the_last_epoch_is_not_frozen(group):
    assert group.apply(epoch(4), epoch(3), Submission(put=PUT))[2].HasField("put")
    assert group.apply(epoch(2**64 - 1), Submission(put=PUT))[1].HasField("put")


def test_retries_get_the_earlier_result_and_rejections_are_not_stored(group):
    first, second = (
        Submission(put=PUT, request=wire.RequestId(id=name, digest=bytes(16)))
        for name in (b"first", b"second")
    )
    result = group.do(first)
    group.do(epoch(1))
    assert group.do(first) == result
    assert group.do(second).error.code == FROZEN
    group.do(epoch(2))
    assert group.do(second).HasField("put")


def test_only_prepared_transactions_finish(group):
    group.do(prepare(puts(a="1")))
    group.do(epoch(1))
    group.restart()
    assert group.do(prepare(puts(b="1"), "late")).error.code == FROZEN
    group.do(finish())
    assert group.get(b"a") == b"1"
    assert group.do(prepare(wire.TransactionPart(everything=True), "backup")).HasField("done")


def test_commit_in_a_frozen_primary_aborts_permanently():
    primary = Harness(Config(), group=PRIMARY)
    results = primary.apply(epoch(1), decide(puts(a="1")), epoch(2), decide(puts(a="1")))
    assert [result.error.code for result in results[1::2]] == [FROZEN, wire.TRANSACTION_ABORTED]


def test_renewal_after_a_freeze_is_not_predicted(group):
    renewal = Submission(**RENEWAL)
    before, _, after = group.machine.forecast().add_entry(100, 0, [renewal, epoch(1), renewal])
    assert before
    assert not after
    group.do(epoch(1))
    assert group.machine.forecast().add_entry(100, 0, [renewal]) == [b""]
