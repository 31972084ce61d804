"""The commands of queues, and the three rules of ``kv/commands/queues/release_0_9.py``."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.command_pb2 import (
    DISK_FULL,
    INVALID_REQUEST,
    LEASE_EXISTS,
    LIMIT_EXCEEDED,
    LOCKED,
    ChangeJobs,
    CommandBatch,
    EndJob,
    JobOptions,
    Query,
    Range,
    Result,
    StoredJob,
    Submission,
    TransactionPart,
)
from kvorum_proto.wire import queue_keys as keys
from kvorum_proto.wire.queue_keys import FAILED, HALTED, HELD, LINE, PAUSED, PAYLOAD, digits_of
from kvorum_server.config.options import Config
from kvorum_server.storage.time_slice import TimeSlice, stopped_clock
from tests.unit.server.kv.kv_harness import CountingEngine, Harness
from tests.unit.server.kv.queue_setup import PAUSE, QUEUE, RESUME, add, claim, key
from tests.unit.server.kv.transaction_setup import OTHER, decide, finish, prepare
from tests.unit.server.replica.admission_setup import admit

NOW_US = 1_800_000_000_000_000


def deletes(job, kinds=(LINE, HELD, PAYLOAD, keys.DELIVERIES)):
    return [{"delete": {"key": key(kind, job)}} for kind in kinds]


def txn(operations):
    return Submission(txn={"success": operations})


def job_put(value, **options):
    return {"put": {"key": QUEUE + PAYLOAD, "value": value, "sequential": True, "job": options}}


def stored(harness, kind=b""):
    return harness.keys(Range(key=QUEUE + kind, range_end=QUEUE + kind + b"\xff"))


def peek(harness):
    return harness.read(Query(await_job={"queue": QUEUE, "now_us": harness.wall_us}))


@pytest.fixture
def harness():
    harness = Harness(group=OTHER)
    harness.wall_us = NOW_US
    return harness


def test_claims_get_the_oldest_free_job_and_only_then_a_lease(harness):
    jobs = harness.do(add(b"a", b"b")).add_jobs.jobs
    claims = [result.claim for result in harness.apply(claim(1), claim(2), claim(3))]
    found = [(one.job, one.payload, one.deliveries) for one in claims]
    assert found == [(jobs[0], b"a", 1), (jobs[1], b"b", 1), (0, b"", 0)]
    assert harness.machine.status().leases == 2
    harness.do(Submission(lease_revoke={"lease": 1}))
    assert harness.do(claim(3)).claim.deliveries == 2


def test_claim_skips_the_running_jobs_but_finds_a_freed_one():
    harness = Harness(Config(row_cache_bytes=0), CountingEngine())
    jobs = harness.do(add(*[b"a"] * 200)).add_jobs.jobs
    harness.apply(*map(claim, range(1, 191)))
    harness.apply(txn(deletes(jobs[0])), Submission(lease_revoke={"lease": 50}))
    entry = harness.entry(claim(301), claim(302))
    harness.engine.reads = 0
    results = map(Result.FromString, harness.machine.apply(entry))
    assert [result.claim.job for result in results] == [jobs[49], jobs[190]]
    assert harness.engine.reads < 50


def test_withdrawn_claim_does_not_count(harness):
    harness.apply(add(b"a"), claim(1), claim(1, withdraws=True), claim(1, withdraws=True))
    assert harness.do(claim(2)).claim.deliveries == 1


def test_delayed_job_is_claimed_from_its_due_time(harness):
    harness.do(add(b"a", delay_ms=1000))
    harness.wall_us += 999_000
    assert not peek(harness).await_job.has_job
    assert not harness.do(claim(1)).claim.job
    harness.wall_us += 1000
    assert peek(harness).await_job.has_job
    assert harness.do(claim(1)).claim.payload == b"a"
    assert not stored(harness, keys.LATER) + stored(harness, keys.DELAYED)


def test_claim_whose_grant_fails_changes_nothing(harness):
    harness.apply(add(b"a"), claim(1), add(b"b", delay_ms=1))
    harness.wall_us += 1000
    before = stored(harness)
    assert harness.do(claim(1)).error.code == LEASE_EXISTS
    assert stored(harness) == before


def test_retries_in_a_session_add_and_claim_once(harness):
    session = harness.open_session()
    for sequence, command in enumerate((add(b"a", b"b"), claim(1)), start=1):
        command.session, command.sequence, command.acknowledged_below = session, sequence, 1
        first = harness.do(command)
        harness.restart()
        assert harness.do(command) == first
    assert (len(stored(harness, LINE)), len(stored(harness, HELD))) == (2, 1)


def test_key_adds_no_second_job_until_the_first_has_started(harness):
    first, same = harness.do(add(b"a", b"b", key=b"k")).add_jobs.jobs
    harness.do(claim(1))
    (second,) = harness.do(add(b"c", key=b"k")).add_jobs.jobs
    assert first == same != second
    harness.do(txn(deletes(first)))
    assert harness.do(add(b"d", key=b"k")).add_jobs.jobs == [second]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_group_runs_in_order_across_restarts_and_leaves_no_key(harness, in_transaction):
    jobs = harness.do(add(b"a", b"b", b"c", group=b"g")).add_jobs.jobs
    for job in jobs:
        harness.restart()
        assert [one.claim.job for one in harness.apply(claim(job), claim(99))] == [job, 0]
        revision = harness.machine.status().revision
        if in_transaction:
            harness.apply(prepare(TransactionPart(writes=deletes(job)), str(job)), finish(str(job)))
        else:
            harness.do(txn(deletes(job)))
        assert harness.machine.status().revision == revision + 1
    assert not stored(harness)


def test_rolled_back_finish_unblocks_nothing(harness):
    first, _ = harness.do(add(b"a", b"b", group=b"g")).add_jobs.jobs
    before = stored(harness)
    failing = {"put": {"key": b"x", "lease": 404}}
    assert harness.do(txn([*deletes(first), failing])).HasField("error")
    harness.do(Submission(delete={"key": b"x"}))
    assert stored(harness) == before


@pytest.mark.parametrize("in_transaction", [False, True])
def test_failed_job_halts_its_group_until_it_is_removed(harness, in_transaction):
    first, second = harness.do(add(b"a", b"b", group=b"g")).add_jobs.jobs
    writes = [*deletes(first, [LINE]), {"put": {"key": key(FAILED, first)}}]
    if in_transaction:
        harness.apply(prepare(TransactionPart(writes=writes)), finish())
    else:
        harness.do(txn(writes))
    assert stored(harness, HALTED) == [key(HALTED, first)]
    assert not harness.do(claim(1)).claim.job
    harness.do(txn(deletes(first, [FAILED, PAYLOAD])))
    assert not stored(harness, HALTED)
    assert harness.do(claim(1)).claim.job == second


@pytest.mark.parametrize("kind", [HELD, LINE])
def test_forbidden_put_is_rejected_in_any_command_but_not_at_level_8(harness, kind):
    _, second = harness.do(add(b"a", b"b", group=b"g")).add_jobs.jobs
    harness.do(PAUSE)
    put = {"put": {"key": key(kind, second)}}
    commands = Submission(**put), txn([put]), prepare(TransactionPart(writes=[put]))
    code = LOCKED if kind == HELD else INVALID_REQUEST
    assert [result.error.code for result in harness.apply(*commands)] == [code] * 3
    harness.level = 8
    assert not any(result.HasField("error") for result in harness.apply(*commands))


def test_delete_at_level_8_deletes_only_its_key(harness):
    harness.level = 8
    harness.put(key(keys.OPTIONS, 5), JobOptions(group=b"g").SerializeToString())
    harness.put(key(PAYLOAD, 5), b"a")
    harness.do(txn(deletes(5)))
    assert stored(harness) == [key(keys.OPTIONS, 5)]


def test_paused_queue_accepts_jobs_but_no_claims(harness):
    assert not harness.apply(PAUSE, add(b"a"), claim(1))[-1].claim.job
    assert not peek(harness).await_job.has_job
    assert harness.apply(RESUME, claim(1))[-1].claim.payload == b"a"


def test_prepared_job_locks_the_query_until_it_commits(harness):
    harness.do(prepare(TransactionPart(writes=[job_put(b"a", group=b"g")], shares_appends=True)))
    harness.restart()
    assert peek(harness).error.code == LOCKED
    assert harness.apply(finish(), claim(1))[-1].claim.options.group == b"g"


def test_job_and_sequential_put_of_its_line_write_each_key_once(harness):
    line = {"put": {"key": QUEUE + LINE, "sequential": True}}
    harness.apply(prepare(TransactionPart(writes=[line, job_put(b"a")])), finish())
    (in_line,) = stored(harness, LINE)
    assert harness.read(Query(get={"key": in_line})).get.item.version == 1


def test_backup_locks_the_commands_and_the_query(harness):
    harness.apply(add(b"a"), prepare(TransactionPart(everything=True)))
    results = [*harness.apply(add(b"b"), claim(1)), peek(harness)]
    assert [result.error.code for result in results] == [LOCKED] * 3


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (add(b"a", queue=b""), INVALID_REQUEST),
        (add(b"a", queue=b"q"), INVALID_REQUEST),
        (add(b"a", queue=keys.STEM + b"q\x00"), INVALID_REQUEST),
        (add(b"a", queue=QUEUE + b"x"), INVALID_REQUEST),
        (add(b"a", group=b"g", delay_ms=1), INVALID_REQUEST),
        (add(b"a", delay_ms=2**64 - 1), INVALID_REQUEST),
        (add(b"a", group=bytes(1025)), LIMIT_EXCEEDED),
        (add(b"a", key=bytes(1025)), LIMIT_EXCEEDED),
        (claim(0), INVALID_REQUEST),
        (claim(1, worker=bytes(1025)), LIMIT_EXCEEDED),
        (Submission(**job_put(b"a", group=b"g")), INVALID_REQUEST),
    ],
)
def test_invalid_command_is_not_admitted(harness, command, code):
    assert harness.machine.admit(command).code == code


@pytest.mark.parametrize(
    ("disk_full_reason", "conditions", "codes"),
    [
        ("quota", {"is_quota_only": True}, [DISK_FULL, 0, DISK_FULL]),
        ("full", {}, [DISK_FULL] * 3),
    ],
)
def test_admission_depends_on_space(harness, disk_full_reason, conditions, codes):
    in_transaction = decide(TransactionPart(writes=[job_put(b"a", group=b"g")]))
    found = []
    for command in (add(b"a"), claim(1), in_transaction):
        batch = CommandBatch(submissions=[command]).SerializeToString()
        admitted = admit(batch, (1,), harness.machine, disk_full_reason, **conditions)
        found.append(Result.FromString(b"".join(admitted.rejections)).error.code)
    assert found == codes


@pytest.mark.parametrize(
    "command",
    [
        Submission(end_job={"queue": QUEUE, "job": 2, "lease": 1}),
        Submission(change_jobs={"queue": QUEUE, "last": 2}),
        Submission(add_jobs={"queue": QUEUE, "values": [b"a"], "keys": [b"k"]}),
        add(b"a", key=b"k", remember_ms=1),
        claim(1, deliveries_max=1),
        claim(1, shares_process=True),
        decide(TransactionPart(writes=[job_put(b"a", key=b"k", remember_ms=1)])),
        decide(TransactionPart(writes=[{"delete": {"key": key(HELD, 2), "finishes_job": True}}])),
    ],
)
def test_command_that_release_0_9_would_misread_needs_level_10(harness, command):
    batch = CommandBatch(submissions=[command]).SerializeToString()
    found = [admit(batch, (1,), harness.machine, None, level=level) for level in (9, 10)]
    errors = [Result.FromString(b"".join(one.rejections)).error.message for one in found]
    assert ("requires feature level 10" in errors[0], errors[1]) == (True, "")


def test_remembered_keys_do_not_count_toward_the_limits_on_leases():
    harness = Harness(Config(leases_max=1))
    for number in range(3):
        command = add(b"a", key=b"%d" % number, remember_ms=60_000)
        command.MergeFrom(Submission(principal=7, limits={"leases_max": 1}))
        harness.do(command)
    command = claim(1)
    command.MergeFrom(Submission(principal=7, limits={"leases_max": 1}))
    assert harness.do(command).claim.job


def test_prefetch_reads_the_payloads_of_many_claims():
    harness = Harness(Config(row_cache_bytes=0), CountingEngine())
    harness.do(add(*[b"payload %d" % number for number in range(30)]))
    harness.apply(*map(claim, range(1, 11)))
    prefetch, reads = harness.machine.prefetch([claim(20 + n) for n in range(10)]), []
    while not prefetch.advance(TimeSlice(stopped_clock), reads):
        reads[-1].rows = [harness.engine.get(row_key) for row_key in reads[-1].keys]
    prefetch.attach()
    rows = b"".join(filter(None, harness.overlay.prefetched.values()))
    assert [number for number in range(10, 30) if b"payload %d" % number in rows] == [
        *range(10, 20)
    ]


IDS = st.sampled_from([*map(digits_of, range(2, 8)), b"", b"junk", keys.NEVER, b"0" * 16])
KINDS = [LINE, HELD, keys.DELAYED, FAILED, PAYLOAD, keys.DELIVERIES, keys.OPTIONS, HALTED]
KINDS += [keys.LATER, keys.LATER + digits_of(1) + b"/", keys.members_of(b"", b"g")]
KEYS = st.builds(bytes.__add__, st.sampled_from(KINDS), IDS) | st.sampled_from(
    [PAUSED, b"key/k", b"seen/k"]
)
STORED = st.builds(
    StoredJob,
    group=st.sampled_from([b"", b"g"]),
    key=st.just(b"k"),
    follows=st.integers(-1, 7),
    due_ms=st.sampled_from([0, 2**64 - 1]),
)
VALUES = (
    STORED.map(StoredJob.SerializeToString)
    | IDS
    | st.sampled_from([b"\n\x01g", b"\x12\x01k", b"\xff", b"-1", b"9" * 15, b"9" * 5000])
)
WRITES = st.builds(lambda name, value: {"put": {"key": QUEUE + name, "value": value}}, KEYS, VALUES)
WRITES |= st.builds(lambda name: {"delete": {"key": QUEUE + name}}, KEYS)
OPTIONS = st.sampled_from([{}, {"group": b"g"}, {"key": b"k"}, {"delay_ms": 1, "key": b"k"}])
OPTIONS |= st.sampled_from([{"group": b"g", "key": b"k"}, {"key": b"k", "remember_ms": 5}])
FINISHES = IDS.map(lambda job: {"delete": {"key": QUEUE + HELD + job, "finishes_job": True}})
ENDS = st.builds(
    EndJob,
    queue=st.just(QUEUE),
    job=st.integers(2, 8),
    lease=st.integers(1, 3),
    outcome=st.integers(0, 2),
    delay_ms=st.integers(0, 1),
    is_last=st.booleans(),
)
CHANGES = st.builds(
    ChangeJobs,
    queue=st.just(QUEUE),
    action=st.integers(0, 1),
    state=st.integers(0, 5),
    last=st.just(99),
)
JOB_PUTS = OPTIONS.map(lambda options: job_put(b"a", **options))
COMMANDS = st.one_of(
    OPTIONS.map(lambda options: add(b"a", b"b", **options)),
    st.builds(claim, st.integers(1, 3), withdraws=st.booleans(), deliveries_max=st.integers(0, 1)),
    ENDS.map(lambda command: Submission(end_job=command)),
    CHANGES.map(lambda command: Submission(change_jobs=command)),
    st.lists(WRITES, max_size=4).map(txn),
    st.lists(WRITES | JOB_PUTS | FINISHES, max_size=4).map(
        lambda writes: TransactionPart(writes=writes)
    ),
    st.builds(lambda lease: Submission(lease_revoke={"lease": lease}), st.integers(1, 3)),
)


@given(st.lists(COMMANDS, min_size=10, max_size=40))
def test_replicas_agree_whatever_clients_store_in_a_queue(commands):
    """One replica restarts after each entry. The other one also serves queries."""
    leader, follower = Harness(), Harness()
    for number, drawn in enumerate(commands):
        is_part = isinstance(drawn, TransactionPart)
        command = decide(drawn, str(number), participants=()) if is_part else drawn
        if leader.machine.admit(command) is None:
            leader.wall_us = follower.wall_us = NOW_US + 1000 * number
            assert leader.do(command) == follower.do(command)
            follower.restart()
            leader.machine.queue_index.take_changed()
            leader.machine.queues.search.available(QUEUE, leader.wall_us // 1000, 10)
    assert leader.rows() == follower.rows()
    leader.machine.check_invariants()
