"""The phases of a reclaim, and the replicas that it may discard."""

import dataclasses

import pytest

from kvorum_proto.command_pb2 import Compact, Submission
from kvorum_server.events import ReclaimRequested, Ticked
from kvorum_server.multigroup.reclaim import CATCH_UP_MS, NO_SPACE, STRANDED_MS
from kvorum_server.storage.rows import Table, table_end, table_prefix
from tests.unit.server.multigroup.full_disk_setup import RESERVED, writes
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    GROUP,
    PLENTY_BYTES,
    Trio,
    alone,
    put,
    trio,
)
from tests.unit.server.multigroup.membership_setup import add, join_machine, submit


def reclaim(cluster: Trio) -> None:
    for machine in cluster.machines:
        machine.turn(ReclaimRequested(1, {}))
        machine.reclaimed.clear()
    for _ in range(2 * STRANDED_MS // RESERVED.tick_ms):
        cluster.tick()
        for machine in cluster.machines:
            if machine.identity in cluster.cut_off:
                machine.tick()
    assert all(machine.reclaimed == {1: ""} for machine in cluster.machines)


def test_request_ends_only_after_the_last_batch_of_history() -> None:
    machine = alone(dataclasses.replace(CONFIG, compaction_slice_rows=1))
    machine.turn(ReclaimRequested(1, {GROUP: 20}, rewrites=False))
    machine.tick(5)
    machine.propose(*[put(b"k")] * 20)
    machine.settle()
    machine.propose(Submission(compact=Compact(revision=machine.replica.machine.status().revision)))
    while not machine.reclaimed:
        machine.tick()
        assert not machine.must_rewrite
    space = machine.replica.space
    rows = machine.engine.scan(table_prefix(space, Table.EVENT), table_end(space, Table.EVENT))
    assert (machine.reclaimed, len(list(rows))) == ({1: ""}, 1)


def test_replica_that_lacks_the_compaction_is_reported() -> None:
    machine = alone()
    machine.turn(ReclaimRequested(1, {GROUP: 1000}))
    machine.tick(CATCH_UP_MS // CONFIG.tick_ms)
    assert not machine.reclaimed
    machine.tick()
    assert "partition 1 did not apply the compaction within 30 s" in machine.reclaimed[1]
    assert machine.reclaimed[1].endswith("shows no lag")


def test_full_replica_that_lacks_the_compaction_reports_its_disk() -> None:
    machine = alone(RESERVED)
    machine.free_bytes = 500
    machine.turn(ReclaimRequested(1, {GROUP: 1000}))
    machine.tick(2 * CATCH_UP_MS // RESERVED.tick_ms)
    assert "the disk of state/ is full: it has 500 bytes" in machine.reclaimed[1]
    assert "try again" not in machine.reclaimed[1]


def test_requests_during_a_run_share_the_next_run() -> None:
    machine = alone()
    machine.turn(ReclaimRequested(1, {}))
    machine.tick(2)
    machine.turn(ReclaimRequested(2, {}), ReclaimRequested(3, {}))
    finished_at_rewrite = []
    for _ in range(20):
        machine.tick()
        if machine.must_rewrite:
            finished_at_rewrite.append(list(machine.reclaimed))
    assert finished_at_rewrite == [[], [1]]
    assert machine.reclaimed == {1: "", 2: "", 3: ""}


def test_checkpoint_that_does_not_fit_fails_the_request() -> None:
    machine = alone()
    machine.turn(ReclaimRequested(1, {}))
    for _ in range(40):
        machine.now += 500
        machine.turn(Ticked(0, flush_is_blocked=bool(machine.flushes)))
    assert (machine.reclaimed, machine.must_rewrite) == ({1: NO_SPACE}, False)


def test_brief_shortage_does_not_fail_the_request() -> None:
    machine = alone()
    machine.turn(ReclaimRequested(1, {}))
    for _ in range(20):
        machine.turn(Ticked(0, flush_is_blocked=bool(machine.flushes)))
    machine.tick(2000 // CONFIG.tick_ms)
    assert machine.reclaimed == {1: ""}


def test_follower_that_fills_up_during_the_request_is_discarded() -> None:
    cluster = trio(RESERVED)
    leader, full, _ = cluster.machines
    full.turn(ReclaimRequested(1, {GROUP: 1000}))
    cluster.tick(10)
    full.free_bytes = 0
    cluster.tick(10)
    assert writes(cluster, leader, b"k")
    cluster.tick(3 * STRANDED_MS // RESERVED.tick_ms)
    assert full.replica.consensus.rebuilding
    assert full.reclaimed == {1: ""}


def test_follower_that_falls_behind_during_the_request_is_discarded() -> None:
    cluster = trio(RESERVED)
    leader, full, _ = cluster.machines
    full.free_bytes = 0
    full.turn(ReclaimRequested(1, {}))
    cluster.tick(80)
    assert writes(cluster, leader, b"k")
    cluster.tick(2 * STRANDED_MS // RESERVED.tick_ms)
    assert full.replica.consensus.rebuilding


def test_second_reclaim_of_a_discarded_follower_succeeds() -> None:
    cluster = trio(RESERVED)
    leader, full, _ = cluster.machines
    full.free_bytes = 0
    cluster.tick(10)
    assert writes(cluster, leader, b"k")
    for _ in range(2):
        reclaim(cluster)
        assert full.replica.consensus.rebuilding
    full.crash()
    full.start()
    full.free_bytes = PLENTY_BYTES
    cluster.tick(200)
    assert full.value(b"k") == b"v"


@pytest.mark.parametrize("ticks", range(20, 180, 15))
def test_follower_that_was_paused_while_its_leader_failed_keeps_its_state(ticks: int) -> None:
    cluster = trio(RESERVED)
    follower = cluster.machines[1]
    follower.free_bytes = 0
    follower.turn(ReclaimRequested(1, {}))
    cluster.tick(ticks)
    follower.now += 10 * STRANDED_MS
    while not follower.reclaimed:
        follower.tick()
    assert not follower.replica.consensus.rebuilding


@pytest.mark.parametrize(
    "case", ["stranded", "up to date", "no leader", "frees too little", "log disk"]
)
def test_only_a_stranded_follower_discards_its_state(case: str) -> None:
    cluster = trio(RESERVED)
    leader, full, _ = cluster.machines
    full.free_bytes = 0
    cluster.tick(10)
    if case != "up to date":
        assert writes(cluster, leader, b"k")
    if case == "no leader":
        cluster.cut_off = {one.identity for one in cluster.machines if one is not full}
    if case == "frees too little":
        full.unused_bytes = 0
    if case == "log disk":
        full.free_bytes, full.log_free_bytes = PLENTY_BYTES, 0
    reclaim(cluster)
    emptied = [one for one in cluster.machines if one.replica.space not in one.engine.spaces()]
    assert emptied == ([full] if case == "stranded" else [])
    full.free_bytes = full.log_free_bytes = PLENTY_BYTES
    cluster.cut_off = set()
    cluster.tick(100)
    assert full.value(b"k") == leader.value(b"k")


def test_current_follower_with_slow_heartbeats_keeps_its_state() -> None:
    cluster = trio(dataclasses.replace(RESERVED, tick_ms=400))
    for machine in cluster.machines:
        machine.free_bytes = 0
    cluster.tick(20)
    for number in range(10):  # the requests end at different times between two heartbeats
        cluster.machines[1].turn(ReclaimRequested(number, {}))
        cluster.tick(7)
    cluster.tick(5 * RESERVED.election_ticks_max)
    assert len(cluster.machines[1].reclaimed) == 10
    assert not cluster.machines[1].replica.consensus.rebuilding


def test_learner_without_a_leader_keeps_its_state() -> None:
    cluster = trio(RESERVED)
    submit(cluster, add("n4", learner=True))
    learner = join_machine(cluster, 44, "n4")
    assert writes(cluster, cluster.machines[0], b"k")
    cluster.tick(100)
    learner.free_bytes, cluster.cut_off = 0, {learner.identity}
    reclaim(cluster)
    assert not learner.replica.consensus.rebuilding
    assert learner.value(b"k") == b"v"
