"""Request metrics: operations, outcomes and latency by stage."""

from kvorum_proto import command_pb2 as wire
from kvorum_server.consensus.ready import Role
from kvorum_server.events import Effects, Served, Transition
from kvorum_server.monitoring.activity import INTERVAL_SECONDS, INTERVALS, ActivityLog
from kvorum_server.monitoring.instruments import Instruments
from kvorum_server.node.slow_requests import SlowRequests, key_of, stages
from kvorum_server.replica.timing import LogTimings
from tests.unit.server.multigroup.manager_setup import GROUP, alone, get, put


def effects_with(**attributes: object) -> Effects:
    effects = Effects()
    for name, value in attributes.items():
        setattr(effects, name, tuple(value))
    return effects


def test_requests_are_counted_by_operation_and_outcome() -> None:
    machine = alone()
    machine.propose(put(b"a", b"1"), put(b"b", b"x"))
    machine.propose(wire.Submission(increment=wire.Increment(key=b"b", by=1)))
    machine.ask(get(b"a"))
    machine.settle()
    served = machine.served
    assert {(one.operation, one.count, one.refused) for one in served} == {
        ("put", 2, 0),
        ("increment", 1, 1),
        ("get", 1, 0),
    }
    instruments = Instruments()
    instruments.record_turn(
        effects_with(served=served, refusals=((wire.MALFORMED, 1),)), 99.0, 99.5
    )
    assert dict(instruments.outcomes) == {
        ("put", "ok"): 2,
        ("increment", "refused"): 1,
        ("get", "ok"): 1,
    }
    assert instruments.requests["put"].total_seconds > 0
    assert instruments.refusals == {wire.MALFORMED: 1}


def test_write_records_time_of_each_stage() -> None:
    machine = alone()
    machine.propose(put(b"a"))
    turns_before = machine.turns
    machine.settle()
    (write,) = machine.served
    assert (write.group, write.example.WhichOneof("command")) == (GROUP, "put")
    assert write.arrived_at == write.taken_at == turns_before
    assert turns_before < write.durable_at <= write.agreed_at <= machine.turns


def test_stages_add_up_to_request_duration() -> None:
    submission = wire.Submission(put=wire.Put(key=b"a"))
    quick_peers = Served(GROUP, "put", 1.0, 1.5, 4.0, 3.0, submission, 1)
    assert stages(quick_peers, 5.0) == {"queue": 0.5, "disk": 1.5, "peers": 0.0, "apply": 2.0}
    slow_peers = Served(GROUP, "put", 1.0, 1.5, 2.0, 3.0, submission, 1)
    assert stages(slow_peers, 5.0) == {"queue": 0.5, "disk": 0.5, "peers": 1.0, "apply": 2.0}
    read = Served(GROUP, "get", 1.0, 1.0, 0.0, 3.0, wire.Query(get=wire.Get(key=b"a")), 1)
    assert stages(read, 5.0) == {"peers": 2.0, "read": 2.0}


def test_entry_times_come_from_first_covering_index() -> None:
    moments = LogTimings()
    moments.durable(5, 1.0)
    moments.durable(7, 2.0)
    moments.committed(6, 3.0)
    assert moments.of(5) == (1.0, 3.0)
    assert moments.of(6) == (2.0, 3.0)
    assert moments.of(7) == (2.0, 0.0), "entry 7 is not committed yet"
    moments.forget()
    assert moments.of(7) == (0.0, 0.0)


class Lines:
    """A logger that records its lines."""

    def __init__(self) -> None:
        self.lines: list[dict[str, object]] = []

    def warning(self, event: str, /, **details: object) -> None:
        self.lines.append({"event": event, **details})

    info = error = warning


def test_slow_requests_are_logged_with_rate_limit() -> None:
    log = Lines()
    slow = SlowRequests(0.5, log)
    query = wire.Query(range=wire.Range(key=b"orders/"))
    quick = Served(GROUP, "range", 9.8, 9.8, 0.0, 9.9, query, 1)
    late = Served(GROUP, "range", 8.0, 8.0, 0.0, 9.0, query, 3)
    slow.check((quick, *[late] * 9), 10.0)
    assert len(log.lines) == 5
    assert log.lines[0] == {
        "event": "slow request",
        "operation": "range",
        "group": GROUP,
        "key": "orders/",
        "requests": 3,
        "ms": 2000.0,
        "peers_ms": 1000.0,
        "read_ms": 1000.0,
    }
    slow.check((late,), 11.0)
    assert log.lines[-1]["untold"] == 4
    silent = Lines()
    SlowRequests(0.0, silent).check((late,), 100.0)
    assert silent.lines == []


def test_slow_transaction_is_logged_with_its_first_key() -> None:
    write, other = {"put": {"key": b"k"}}, {"delete": {"key": b"other"}}
    for request in (
        wire.Submission(txn={"compares": [{"key": b"k"}], "success": [other]}),
        wire.Submission(txn={"failure": [{"lease_grant": {}}, {"txn": {"success": [write]}}]}),
        wire.Submission(prepare={"part": {"writes": [write, other]}}),
        wire.Submission(decide={"part": {"writes": [write]}}),
        wire.Query(txn={"success": [{"range": {"key": b"k"}}]}),
        wire.Query(validate={"part": {"reads": [{"key": b"k"}]}}),
    ):
        assert key_of(request) == "k", request
    assert key_of(wire.Submission(txn={})) == ""


def test_elections_and_new_leaders_are_counted() -> None:
    def role(name: Role, leader: int) -> Transition:
        return Transition("role", GROUP, 1, {"role": name.value, "leader": leader})

    instruments = Instruments()
    changes = [role(Role.CANDIDATE, 0), role(Role.LEADER, 1), role(Role.FOLLOWER, 0)]
    instruments.record_turn(effects_with(transitions=[*changes, role(Role.FOLLOWER, 1)]), 0.0, 0.0)
    assert (instruments.campaigns, instruments.leader_changes.total()) == (1, 1)
    instruments.record_turn(effects_with(transitions=[role(Role.FOLLOWER, 2)]), 0.0, 0.0)
    assert instruments.leader_changes.total() == 2


def test_activity_is_kept_for_limited_number_of_intervals() -> None:
    instruments = Instruments()
    served = Served(GROUP, "put", 0.0, 0.0, 0.0, 0.0, wire.Submission(), 100)
    instruments.record_turn(effects_with(served=[served], refusals=[(wire.BUSY, 7)]), 0.0, 0.004)
    activity = ActivityLog(instruments, now=100.0)
    instruments.record_turn(effects_with(served=[served], refusals=[(wire.BUSY, 5)]), 0.0, 0.004)
    activity.update(100.0 + INTERVAL_SECONDS / 2)
    assert activity.recent(103.0) == []
    activity.update(100.0 + INTERVAL_SECONDS)
    (interval,) = activity.recent(101.0 + INTERVAL_SECONDS)
    assert (interval.answered, interval.refused, interval.ended_seconds_ago) == (100, 5, 1.0)
    assert 2.5 < interval.median_ms < interval.slow_ms <= 5.0, "the bucket is from 2.5 to 5 ms"
    for number in range(2, 2 * INTERVALS):
        activity.update(100.0 + number * INTERVAL_SECONDS)
    recent = activity.recent(1e6)
    assert len(recent) == INTERVALS
    assert recent[-1].answered == 0
