"""Fault schedules and workloads are deterministic, complete and within their limits."""

import random
from itertools import pairwise

import pytest

from tests.chaos.faults import Shape, Victim, family_of
from tests.chaos.nemesis import FAULT_KINDS, FIRST_FAULT_SECONDS, is_network_fault, plan
from tests.chaos.short_campaign import SECONDS, SEED
from tests.chaos.workload import (
    LEDGER,
    Workload,
    compare_and_set,
    generation_at,
    generation_of,
    is_compare_and_set,
    prefix_of,
)
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import Delete, Operation, Put, Scan, Transaction

FAMILIES = {"partition", "degraded links", "killed", "paused", "disk", "members"}


def test_schedule_is_determined_by_the_seed() -> None:
    assert plan(3, 120) == plan(3, 120)
    assert plan(3, 120) != plan(4, 120)
    longer = plan(3, 240)
    assert longer[: len(plan(3, 120))] == plan(3, 120), (
        "a longer schedule starts with the shorter one"
    )


@pytest.mark.parametrize("seed", range(20))
def test_schedule_fits_its_duration_and_process_faults_do_not_overlap(seed: int) -> None:
    seconds = 120.0
    schedule = plan(seed, seconds)
    assert schedule[0].at_seconds >= FIRST_FAULT_SECONDS
    assert all(
        scheduled.at_seconds + scheduled.duration_seconds <= seconds for scheduled in schedule
    )
    assert [s.at_seconds for s in schedule] == sorted(s.at_seconds for s in schedule)
    node_faults = [scheduled for scheduled in schedule if not is_network_fault(scheduled.fault)]
    for one, other in pairwise(node_faults):
        assert one.at_seconds + one.duration_seconds < other.at_seconds, (
            "process or disk faults overlap"
        )


def test_network_faults_sometimes_overlap_other_faults() -> None:
    pairs = [pair for seed in range(10) for pair in pairwise(plan(seed, 120))]
    assert any(one.at_seconds + one.duration_seconds > other.at_seconds for one, other in pairs)


def test_long_schedule_covers_every_fault_kind_and_target() -> None:
    schedule = plan(1, 1200)
    assert {family_of(scheduled.fault) for scheduled in schedule} == FAMILIES
    assert {scheduled.victim for scheduled in schedule} == set(Victim)
    shapes = {scheduled.fault.shape for scheduled in schedule if hasattr(scheduled.fault, "shape")}
    assert shapes == set(Shape)
    assert len(schedule) > 2 * len(FAULT_KINDS)


def test_smoke_test_schedule_covers_every_fault_family() -> None:
    families = {family_of(scheduled.fault) for scheduled in plan(SEED, SECONDS)}
    assert families == FAMILIES, "choose another seed"


def operations_of(seed: str, count: int) -> list[Operation]:
    workload = Workload(3, random.Random(seed))
    return [workload.choose(number * 10_000_000) for number in range(count)]


def test_a_workload_is_repeatable_varied_and_never_writes_a_value_twice() -> None:
    operations = operations_of("a", 2000)
    assert operations == operations_of("a", 2000)
    assert {type(one).__name__ for one in operations} == {
        *("Put", "Delete", "Increment", "Get", "Scan", "Transaction")
    }
    values = [one.value for one in operations if isinstance(one, Put)]
    assert len(set(values)) == len(values)
    ledger = [o for o in operations if isinstance(o, Put) and o.key.startswith(LEDGER)]
    assert 100 < len(ledger) < 300
    assert len({put.key for put in ledger}) == len(ledger)


def test_operations_touch_only_the_current_generation() -> None:
    workload = Workload(3, random.Random("b"))
    for number in range(2000):
        now_ns = number * 10_000_000
        operation = workload.choose(now_ns)
        generation = generation_of(operation)
        assert generation in (None, generation_at(now_ns))
        if isinstance(operation, Transaction):
            prefix = prefix_of(generation_at(now_ns))
            for part in operation.success:
                assert isinstance(part, Put | Delete | Scan)
                key = part.start if isinstance(part, Scan) else part.key
                assert key.startswith(prefix)


def test_failed_compare_and_set_returns_the_current_item() -> None:
    model, _ = ModelState.unnumbered().apply(Put(b"key", b"1"))
    operation = compare_and_set(b"key", None, b"2")
    assert is_compare_and_set(operation)
    unchanged, outcome = model.apply(operation)
    assert unchanged is model
    assert "value=b'1'" in str(outcome)
