"""The derived keys of queues are recomputed after any of their keys is lost."""

import pytest

from kvorum_proto.command_pb2 import AddJobs, JobOptions, StoredJob, Submission
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    FAILED,
    HALTED,
    KEY,
    LATER,
    LINE,
    NEVER,
    OPTIONS,
    PAYLOAD,
    digits_of,
    members_of,
)
from kvorum_server.offline.queue_repair import GROUP_LOST, POSITION_LOST, corrections, repair_queues
from kvorum_server.storage.rows import Table, escape, table_prefix
from tests.unit.server.kv.kv_harness import SPACE, Harness

FIRST, SECOND, PLAIN, DUE = map(digits_of, (2, 3, 4, 1000))
MEMBERS = members_of(b"", b"g")
GROUPED = JobOptions(group=b"g").SerializeToString()
KEYED = JobOptions(group=b"g", key=b"k").SerializeToString()
QUEUE = {
    PAYLOAD + FIRST: b"",
    OPTIONS + FIRST: GROUPED,
    MEMBERS + FIRST: b"",
    PAYLOAD + SECOND: b"",
    OPTIONS + SECOND: KEYED,
    MEMBERS + SECOND: b"",
    DELAYED + SECOND: NEVER,
    KEY + b"k": SECOND,
    PAYLOAD + PLAIN: b"",
    LINE + PLAIN: b"",
}
STATES = {
    "waiting": {LINE + FIRST: b""},
    "delayed": {DELAYED + FIRST: DUE + b"error", LATER + DUE + b"/" + FIRST: b""},
    "failed": {FAILED + FIRST: b"error", HALTED + FIRST: b""},
}
WAITING = QUEUE | STATES["waiting"]
DERIVED = (OPTIONS, MEMBERS, KEY, HALTED, LATER, DELAYED + SECOND)


class Keys(dict):
    def under(self, kind):
        return (key for key in sorted(self) if key.startswith(kind))


def without(keys, *lost):
    return Keys({key: value for key, value in keys.items() if key not in lost})


@pytest.mark.parametrize("state", STATES)
def test_lost_derived_key_is_restored_exactly(state):
    keys = Keys(QUEUE | STATES[state])
    assert corrections(keys) == {}
    for key in keys:
        if key.startswith(DERIVED):
            assert corrections(without(keys, key)) == {key: keys[key]}


def test_first_job_without_a_state_halts_its_group():
    assert corrections(Keys(QUEUE)) == {FAILED + FIRST: POSITION_LOST, HALTED + FIRST: b""}


def test_job_without_a_payload_leaves_its_group():
    assert corrections(without(WAITING, PAYLOAD + FIRST)) == {
        OPTIONS + FIRST: None,
        MEMBERS + FIRST: None,
        DELAYED + SECOND: None,
        LINE + SECOND: b"",
    }


def test_blocked_job_without_a_group_fails():
    changes = corrections(without(WAITING, OPTIONS + SECOND, MEMBERS + SECOND))
    assert (changes[DELAYED + SECOND], changes[FAILED + SECOND]) == (None, GROUP_LOST)


def keyed(job, **options):
    stored = StoredJob(key=b"k", **options).SerializeToString()
    return {PAYLOAD + job: b"", OPTIONS + job: stored, KEY + b"k": job}


@pytest.mark.parametrize(("due_ms", "is_linked"), [(0, False), (5, True)])
def test_two_jobs_of_a_key_are_linked_unless_they_are_from_level_9(due_ms, is_linked):
    line = {LINE + FIRST: b"", LINE + SECOND: b""}
    changes = corrections(Keys(keyed(FIRST, due_ms=due_ms) | keyed(SECOND, due_ms=due_ms) | line))
    follower = keyed(SECOND, due_ms=5, follows=2)[OPTIONS + SECOND]
    linked = {OPTIONS + SECOND: follower, LINE + SECOND: None, DELAYED + SECOND: NEVER}
    assert changes == (linked if is_linked else {})


def test_follower_of_a_missing_job_gets_its_due_time():
    changes = corrections(Keys(keyed(SECOND, due_ms=1000, follows=2) | {DELAYED + SECOND: NEVER}))
    assert (changes[DELAYED + SECOND], changes[LATER + DUE + b"/" + SECOND]) == (DUE, b"")


@pytest.mark.parametrize("state", STATES)
def test_job_behind_an_older_one_is_blocked(state):
    wrong = {key.replace(FIRST, SECOND): value for key, value in STATES[state].items()}
    changes = corrections(without(WAITING | wrong, *{DELAYED + SECOND} - wrong.keys()))
    assert changes == dict.fromkeys(wrong) | {DELAYED + SECOND: NEVER}


def test_every_stored_queue_is_repaired():
    harness = Harness()
    options = JobOptions(group=b"g" * 1024)
    lost = {}
    for queue in (b"\0queue\0a\0", b"\0queue\0ab\0"):
        add = AddJobs(queue=queue, values=[b"1", b"2"], options=options)
        _, second = harness.do(Submission(add_jobs=add)).add_jobs.jobs
        lost[queue + DELAYED + digits_of(second)] = NEVER
        lost[queue + members_of(b"", options.group) + digits_of(second)] = b""
    harness.engine.write({table_prefix(SPACE, Table.CURRENT) + escape(key): None for key in lost})

    repair_queues(harness.engine, SPACE, second)

    repaired = Harness(engine=harness.engine)
    assert {key: repaired.get(key) for key in lost} == lost
