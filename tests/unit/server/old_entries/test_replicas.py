"""Replicas whose log has both old and current entries."""

from kvorum_proto.command_pb2 import HashState, Submission
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.replica.state_check import StateCheckResult
from kvorum_server.state_machine import HASH_FORMAT, PREVIOUS_HASH_FORMAT
from tests.unit.server.multigroup.manager_setup import Trio, put, trio
from tests.unit.server.old_entries.old_leader import append_at_level


def commit(cluster: Trio, level: int, *commands: Submission) -> None:
    leader = cluster.machines[0]
    append_at_level(leader.replica, level, *commands)
    leader.propose(put(b"current"))
    cluster.tick(2)


def with_request_id(command: Submission, name: bytes) -> Submission:
    command.request.id, command.request.digest = name, bytes(16)
    return command


def checked(cluster: Trio, hash_format: int) -> StateCheckResult:
    commit(cluster, OLDEST_LEVEL, Submission(hash_state=HashState(format=hash_format)))
    cluster.tick(60)
    result = cluster.machines[0].replica.state_check.last_result
    assert result is not None
    return result


def test_each_entry_gets_the_rules_of_its_level_as_levels_fall_and_rise() -> None:
    cluster = trio()
    for level in (2, 3, 8, 1):  # below level 3, a request id does not prevent a second run
        key = b"%d" % level
        increment = with_request_id(Submission(increment={"key": key, "by": 1}), key)
        commit(cluster, level, increment, increment)
    for machine in cluster.machines:
        assert [machine.value(key) for key in (b"2", b"3", b"8", b"1")] == [b"2", b"1", b"1", b"2"]


def test_replicas_abstain_from_the_previous_hash_only_while_a_wording_may_differ() -> None:
    cluster = trio()
    commit(cluster, 4, put(b"key"))
    assert checked(cluster, PREVIOUS_HASH_FORMAT).agreed is not None
    rejected = Submission(put={"key": b"absent", "ignore_value": True})
    commit(cluster, 4, with_request_id(rejected, b"id"))
    previous = checked(cluster, PREVIOUS_HASH_FORMAT)
    assert (previous.differing, previous.missing) == ((), (1, 2, 3))
    current = checked(cluster, HASH_FORMAT)
    assert (current.differing, current.missing) == ((), ())
