"""The heap of lease deadlines against a model, while it is cleaned in small steps."""

from random import Random

import pytest

from kvorum_server.kv.sessions.deadline_heap import SLACK, DeadlineHeap
from kvorum_server.kv.sessions.lease_state import LeaseState


def lease(deadline):
    return LeaseState(1000, deadline, False, False, 0, 0, False)


def due(heap, leases, now):
    popped = set(iter(lambda: heap.pop(now), None)) & leases.keys()
    for identity in popped:
        heap.push(leases[identity].deadline, identity)
    return {identity for identity in popped if leases[identity].deadline <= now}


@pytest.mark.parametrize("seed", range(5))
def test_every_expired_lease_is_found_and_useless_entries_are_dropped(seed):
    random = Random(seed)
    leases = {}
    heap = DeadlineHeap(leases)
    for now in range(5000):
        identity = random.randrange(100)
        if random.random() < 0.3:
            leases.pop(identity, None)
        else:
            leases[identity] = lease(now + random.choice((5, 50, 100_000)))
            heap.push(leases[identity].deadline, identity)
        heap.clean(4)
        if random.random() < 0.2:
            expired = {identity for identity, state in leases.items() if state.deadline <= now}
            assert due(heap, leases, now) == expired
        heap.check_invariants()
        assert len(heap.entries()) <= 3 * 100 + SLACK


def test_one_cleaning_examines_only_the_given_number_of_entries():
    leases = {identity: lease(identity) for identity in range(1000)}
    heap = DeadlineHeap(leases)
    leases.clear()
    heap.clean(10)
    assert len(heap.entries()) == 990
