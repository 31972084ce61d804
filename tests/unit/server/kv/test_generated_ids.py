"""The ids of sessions and leases do not repeat when log indexes do."""

import pytest

from kvorum_proto.command_pb2 import Submission
from kvorum_server.kv.sessions.generated_ids import (
    ID_OFFSET_BITS,
    PARTITION_IDS,
    POSITION_BITS,
    SEEDED_IDS,
    first_lease_id,
)
from kvorum_server.kv.sessions.lease import id_offset_of
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.multigroup.manager_setup import CONFIG, Machine, bootstrap_single_node

OPEN = Submission(session_open={})
GRANT = Submission(lease_grant={"ttl_ms": 5000})


def test_two_leaders_generate_different_ids_at_one_index():
    sessions, leases = set(), set()
    for identity in (11, 22):  # the identity seeds the machine's randomness
        machine = bootstrap_single_node(Machine(identity, CONFIG))
        put = Submission(put={"key": b"k", "ttl_ms": 5000})
        opened, _ = machine.propose(OPEN, put)
        machine.settle()
        sessions.add(machine.answers[opened].session_open.session)
        leases.update(lease for lease, _ in machine.replica.machine._leases.above(0))
    assert (len(sessions), len(leases)) == (2, 2)


def test_entry_of_level_8_ignores_a_seed():
    harness = Harness()
    harness.level, harness.seed = 8, 12345
    opened, granted = harness.apply(OPEN, GRANT)
    assert opened.session_open.session == granted.lease_grant.lease == 1 << POSITION_BITS


def test_ids_in_use_are_skipped_after_a_change_of_the_seed():
    harness = Harness()
    harness.wall_us, harness.seed = 10**15, 12345
    first = harness.apply(OPEN, GRANT)
    harness.seed -= 1 << POSITION_BITS
    second = harness.apply(OPEN, GRANT)
    assert second[0].session_open.session == first[0].session_open.session + 1
    assert second[1].lease_grant.lease == first[1].lease_grant.lease + 1


@pytest.mark.parametrize("seed", [1, PARTITION_IDS - (1 << ID_OFFSET_BITS) - 1, SEEDED_IDS - 1])
def test_seeded_lease_ids_stay_in_the_range_of_their_partition(seed):
    for group in (1, 2, 1024, 65_536):
        first = first_lease_id(0, id_offset_of(group), seed)
        for identity in (first, first + 10**9):
            assert (identity - SEEDED_IDS) // PARTITION_IDS == (group - 1) % 1024
            assert identity < 2**53
