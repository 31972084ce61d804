"""Replicas whose log has both old and current entries."""

from kvorum_proto.command_pb2 import HashState, Submission
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.state_machine import HASH_FORMAT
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


def test_each_entry_gets_the_rules_of_its_level_as_levels_fall_and_rise() -> None:
    cluster = trio()
    for level in (2, 3, 8, 1):  # below level 3, a request id does not prevent a second run
        key = b"%d" % level
        increment = with_request_id(Submission(increment={"key": key, "by": 1}), key)
        commit(cluster, level, increment, increment)
    for machine in cluster.machines:
        assert [machine.value(key) for key in (b"2", b"3", b"8", b"1")] == [b"2", b"1", b"1", b"2"]


def test_request_for_an_older_hash_format_starts_no_check() -> None:
    """A replica of an earlier release would compute that format, and so have another hash."""
    cluster = trio()
    for hash_format, is_checked in ((HASH_FORMAT - 1, False), (HASH_FORMAT, True)):
        commit(cluster, OLDEST_LEVEL - 1, Submission(hash_state=HashState(format=hash_format)))
        cluster.tick(60)
        checks = [machine.replica.state_check for machine in cluster.machines]
        assert [check.index != 0 for check in checks] == [is_checked] * 3
    result = checks[0].last_result
    assert result is not None
    assert (result.differing, result.missing) == ((), ())
