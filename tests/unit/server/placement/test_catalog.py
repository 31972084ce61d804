"""The catalog: cluster members and the feature level."""

import pytest

from kvorum_proto.command_pb2 import (
    ErrorCode,
    Get,
    MemberInfo,
    Put,
    Query,
    RaiseLevel,
    RecoverCluster,
    RemoveMember,
    ReplaceMember,
    Result,
    SetMember,
    Submission,
)
from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from tests.unit.server.placement.catalog_setup import Catalog


def member(identity: int = 10, name: str = "n2", level: int = OLDEST_LEVEL) -> SetMember:
    return SetMember(identity=identity, name=name, address="host:1", supported_level=level)


def test_initial_state_comes_from_bootstrap_record() -> None:
    catalog = Catalog()
    assert catalog.names() == ["n2", "n3", "n1"], "sorted by identity"
    assert {one.supported_level for one in catalog.machine.members()} == {OLDEST_LEVEL}
    assert catalog.machine.level == OLDEST_LEVEL
    assert catalog.machine.status().applied_index == 0


def test_a_known_node_may_move_and_be_renamed() -> None:
    catalog = Catalog()
    assert catalog.do(Submission(set_member=member(name="new"))).HasField("done")
    assert catalog.names() == ["new", "n3", "n1"]
    assert catalog.machine.members()[0].address == "host:1"


@pytest.mark.parametrize(
    "wrong", [member(identity=99), member(name="n1"), member(level=OLDEST_LEVEL - 1)]
)
def test_unknown_identity_taken_name_and_old_level_are_rejected(wrong: SetMember) -> None:
    catalog = Catalog()
    result = catalog.do(Submission(set_member=wrong))
    assert result.error.code == ErrorCode.INVALID_REQUEST
    assert catalog.names() == ["n2", "n3", "n1"]


def test_the_level_rises_when_the_last_member_supports_it_and_never_falls() -> None:
    catalog = Catalog()
    raise_level = Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL))
    for identity, name in ((20, "n3"), (10, "n2")):
        catalog.do(Submission(set_member=member(identity, name, level=FEATURE_LEVEL + 1)))
        refused = catalog.do(raise_level)
        assert refused.error.code == ErrorCode.INVALID_REQUEST
        assert f"supports level {OLDEST_LEVEL} only" in refused.error.message
    catalog.do(Submission(set_member=member(30, "n1", level=FEATURE_LEVEL)))
    assert catalog.do(raise_level).HasField("done")
    assert catalog.do(raise_level).HasField("done"), "a repeat is not rejected"
    assert catalog.do(Submission(raise_level=RaiseLevel(level=OLDEST_LEVEL))).HasField("done")
    assert catalog.machine.level == FEATURE_LEVEL
    downgraded = catalog.do(Submission(set_member=member(30, "n1", level=OLDEST_LEVEL)))
    assert downgraded.error.code == ErrorCode.INVALID_REQUEST


def test_restart_reads_rows_instead_of_bootstrap_record() -> None:
    catalog = Catalog()
    catalog.do(Submission(set_member=member(name="new", level=FEATURE_LEVEL)))
    catalog.restart(Bootstrap())
    assert catalog.names() == ["new", "n3", "n1"]
    assert catalog.machine.status().applied_index == 1


@pytest.mark.parametrize(
    ("submission", "code"),
    [
        (Submission(), ErrorCode.MALFORMED),
        (Submission(put=Put(key=b"a")), ErrorCode.MALFORMED),
        (Submission(session=1, sequence=1, set_member=member()), ErrorCode.SESSION_EXPIRED),
    ],
)
def test_unsupported_command_changes_nothing(submission: Submission, code: ErrorCode) -> None:
    catalog = Catalog()
    assert catalog.machine.admit(submission) is not None
    assert catalog.do(submission).error.code == code
    assert catalog.names() == ["n2", "n3", "n1"]


def test_recovery_leaves_one_member_and_is_not_admitted_from_clients() -> None:
    catalog = Catalog()
    survivor = MemberInfo(identity=10, name="n2", address="n2:1", supported_level=OLDEST_LEVEL)
    command = Submission(recover_cluster=RecoverCluster(survivor=survivor, groups=[0, 1]))
    rejection = catalog.machine.admit(command)
    assert rejection is not None
    assert "only be run by `kvorum-server recover`" in rejection.message
    for _ in range(2):
        assert catalog.do(command).HasField("done")
        assert catalog.names() == ["n2"]
        assert sorted(catalog.machine.roster.removed) == [20, 30]
        placements = catalog.machine.roster.placements
        assert {group: [seat.identity for seat in p.seats] for group, p in placements.items()} == {
            0: [10],
            1: [10],
        }
        assert not catalog.machine.roster.reports


def test_admission_rejects_nameless_and_oversized_members() -> None:
    machine = Catalog().machine
    assert machine.admit(Submission(set_member=member())) is None
    assert machine.admit(Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL))) is None
    nameless = machine.admit(Submission(set_member=member(name="")))
    assert nameless is not None
    assert nameless.code == ErrorCode.INVALID_REQUEST
    huge = machine.admit(Submission(set_member=member(name="n" * (3 << 20))))
    assert huge is not None
    assert huge.code == ErrorCode.LIMIT_EXCEEDED


def test_key_query_is_rejected() -> None:
    answer = Catalog().machine.read(Query(get=Get(key=b"a")))
    assert isinstance(answer, Result)
    assert answer.error.code == ErrorCode.MALFORMED


def test_remove_drops_expected_node_before_member_of_same_name() -> None:
    catalog = Catalog()
    replacement = ReplaceMember(name="n2", new_name="n2", address="host:1")
    assert catalog.do(Submission(replace_member=replacement)).HasField("done")
    assert catalog.do(Submission(remove_member=RemoveMember(name="n2"))).HasField("done")
    roster = catalog.machine.roster
    assert not roster.expected
    assert not roster.members[10].leaving_since
