"""Raising the limits of a running cluster."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server import cluster_limits
from kvorum_server.auth.auditor import described
from kvorum_server.cluster_limits import MAXIMA, limits_of, node_problem, raise_problem, with_raised
from kvorum_server.config.options import MIB, Config
from kvorum_server.multigroup.raised_limits import highest_limits
from kvorum_server.node.limits import LargestMessages, make_consistent
from kvorum_server.node.status import cluster_usage
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.multigroup.partitioned_cluster import catalog_of, running
from tests.unit.server.placement.catalog_setup import BOOTSTRAP


def raising(**limits):
    return wire.Submission(raise_limits={"limits": limits})


def adopting(**limits):
    return wire.Submission(adopt_limits={"limits": limits})


def grant(lease):
    return wire.Submission(lease_grant={"lease": lease, "ttl_ms": 60_000})


def partition(**options):
    harness = Harness(Config(**options))
    harness.level = 7
    return harness


@pytest.fixture(params=["running", "restarted"])
def adopt(request):
    def apply(harness, stamp=None, **limits):
        harness.do(adopting(**limits), stamp=stamp)
        if request.param == "restarted":
            harness.restart()

    return apply


def test_limit_changes_at_its_command_and_never_falls():
    commands = (
        grant(1),
        grant(2),
        adopting(leases_max=2),
        adopting(leases_max=1),
        grant(3),
        grant(4),
    )
    results = partition(leases_max=1).apply(*commands)
    assert [n for n, one in enumerate(results) if one.HasField("error")] == [1, 5]
    assert results[5].error.message.endswith("raise the limit with 'kvorum cluster limits'")


def test_entry_of_level_6_does_not_adopt_limits(adopt):
    harness = partition(leases_max=1)
    adopt(harness, leases_max=2)
    harness.level = 6
    adopt(harness, leases_max=3)
    assert "limit of 2 leases" in harness.apply(grant(1), grant(2), grant(3))[2].error.message


def test_ranges_and_sessions_use_the_raised_limits(adopt):
    harness = partition(range_keys_max=1, scan_page_keys_max=1, sessions_max=1, session_window=1)
    for key in b"abcde":
        harness.put(bytes([key]), b"")
    old = harness.open_session()
    adopt(harness, range_keys_max=2, scan_page_keys_max=2, sessions_max=2, session_window=2)
    everything = {"key": b"a", "range_end": b"z"}
    harness.do(wire.Submission(session=old, sequence=2, delete_range=everything))
    assert harness.keys(wire.Range(**everything)) == [b"c", b"d"]
    assert harness.do(wire.Submission(session_open={})).session_open.window == 2


def test_history_pages_use_the_raised_limits(adopt):
    harness = partition(scan_page_keys_max=1)
    for value in (b"1", b"2", b"3"):
        harness.put(b"key", value)
    adopt(harness, scan_page_keys_max=2)
    assert len(harness.read(wire.Query(history={"key": b"key"})).history.changes) == 2


def test_page_of_lease_keys_is_limited_in_bytes(adopt):
    harness = partition(scan_page_keys_max=1, scan_page_bytes_max=2500)
    keys = [bytes([letter]) * 1000 for letter in b"abc"]
    harness.apply(grant(1), *(wire.Submission(put={"key": key, "lease": 1}) for key in keys))
    adopt(harness, scan_page_keys_max=50_000)
    page = harness.machine.read(wire.Query(lease={"lease": 1, "limit": 50_000})).lease
    assert (page.keys, page.next_key) == (keys[:2], keys[2])


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("partitions", "restore"), ("replicas", "cluster replicas"), ("connections", "ulimit")],
)
def test_setting_that_no_node_option_changes_names_its_remedy(name, remedy):
    assert remedy in raise_problem(Config(), {name: 5})


def test_longer_retention_does_not_report_a_forgotten_commit_as_aborted(adopt):
    harness = partition(transaction_outcome_retention_ms=1000)
    old, recent = ({"number": bytes(16), "primary": 1, "not_after": at} for at in (100, 1500))
    for one in (old, recent):
        harness.do(wire.Submission(decide={"transaction": one, "commit": True}))
    forget = wire.Submission(forget={"before": 9000})
    harness.do(forget, stamp=2000)
    adopt(harness, transaction_outcome_retention_ms=10_000)
    adopt(harness, transaction_outcome_retention_ms=20_000)
    harness.do(forget, stamp=9000)
    results = harness.apply(*(wire.Submission(recover={"transaction": t}) for t in (old, recent)))
    assert [one.recover.outcome for one in results] == [wire.FORGOTTEN, wire.COMMITTED]


@pytest.mark.parametrize(("sent_at", "kept_until"), [(49_999, 54_999), (50_400, 59_999)])
def test_longer_retention_keeps_stored_request_ids(adopt, sent_at, kept_until):
    harness = partition(request_id_retention_ms=1000)
    put = wire.Submission(put={"key": b"a"}, request={"id": b"1", "digest": bytes(16)})
    first = harness.do(put, stamp=sent_at)
    adopt(harness, 50_500, request_id_retention_ms=3000)
    adopt(harness, 52_000, request_id_retention_ms=5000)
    assert harness.do(put, stamp=kept_until) == first
    harness.put(b"later", b"")
    assert harness.machine.usage()["request_ids_bytes_max"] == 0


def test_longer_idle_time_does_not_revive_an_expired_session(adopt):
    harness = partition(session_idle_ms=1000)
    harness.apply(*[wire.Submission(session_open={})] * 1024)  # as many as one entry deletes
    expired = harness.open_session()
    harness.stamp = 900
    alive = harness.open_session()
    adopt(harness, 1500, session_idle_ms=10_000)
    puts = (wire.Submission(session=s, sequence=1, put={"key": b"a"}) for s in (expired, alive))
    assert [one.error.code for one in harness.apply(*puts, stamp=5000)] == [wire.SESSION_EXPIRED, 0]


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"leases_max": 5}, "cannot lower leases_max from 100000 to 5"),
        ({"leases": 5}, "'leases' is not a cluster limit"),
        ({"watches_max": 5}, "options of each node"),
        ({"transaction_ms_max": 1 << 63}, "use at most 1h"),
        ({"scan_page_bytes_max": 4 * MIB}, "a snapshot message holds"),
        ({"scan_page_bytes_max": 6 * MIB, "scan_page_keys_max": 50_000}, "a response holds"),
    ],
)
def test_unsafe_change_is_rejected_whole(limits, reason):
    catalog = catalog_of("abc", replicas=3)
    command = raising(sessions_max=200_000, **limits)
    assert reason in catalog.machine.admit(command).message
    assert reason in catalog.do(command).error.message
    assert catalog.machine.config == Config()


def test_concurrent_raises_are_validated_together():
    catalog = catalog_of("abc", replicas=3)
    first, second = raising(session_bytes_max=10 * MIB), raising(scan_page_bytes_max=3 * MIB)
    assert catalog.machine.admit(first) is catalog.machine.admit(second) is None
    catalog.do(first)
    catalog.restart(BOOTSTRAP)
    assert "a snapshot message holds" in catalog.do(second).error.message


@pytest.mark.parametrize("name", MAXIMA)
@pytest.mark.parametrize("config", [Config(), Config(client_outbox_bytes_max=12 * MIB)])
def test_accepted_value_is_also_valid_at_startup(name, config):
    sizes = cluster_limits.PEER_MESSAGE_BYTES, cluster_limits.CLIENT_MESSAGE_BYTES
    assert LargestMessages(*sizes) == LargestMessages()
    value = 2 * MAXIMA[name][0]
    while raise_problem(config, {name: value}) or node_problem(config, {name: value}):
        value = value * 99 // 100
        assert value > getattr(config, name), "the default cannot be raised"
    assert not make_consistent(with_raised(config, {name: value}))[1]


def test_all_groups_converge_even_if_the_catalog_lost_a_raise():
    cluster = running(4)
    cluster.submit(wire.Submission(raise_level={"level": 7}))
    cluster.submit(raising(leases_max=200_000))
    cluster.tick(50)
    manager = cluster.leader(1).manager
    manager.replicas[1].upkeep.submit(adopting(sessions_max=300_000))
    wanted = limits_of(Config(leases_max=200_000, sessions_max=300_000))
    replicas = [one for node in cluster.machines for one in node.manager.replicas.values()]
    cluster.until(lambda: all(highest_limits([one]) == wanted for one in replicas))
    assert {one.name: one.limit for one in cluster_usage(manager)} == wanted


def test_audit_record_has_the_values():
    assert described(raising(leases_max=9)) == ("raise_limits", {"limits": {"leases_max": 9}})
