"""The audit log: which actions are recorded, rotation, and slow disks."""

import json
import os
import stat
import threading
from pathlib import Path

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.wire.transaction_ids import text_of
from kvorum_server.auth.auditor import KEYS_MAX, RECORDS_MAX, Auditor, described, written
from kvorum_server.auth.tokens import Identity
from kvorum_server.node.audit_log import WAITING_MAX, AuditLog
from kvorum_server.storage.errors import StorageError
from tests.unit.server.multigroup.manager_setup import put

DONE = wire.Result(done=wire.DoneResult()).SerializeToString()
REFUSED = wire.Result(
    error=wire.Error(code=wire.INVALID_REQUEST, message="no user is named 'x'")
).SerializeToString()


def audited(auditor: Auditor, submission: wire.Submission, group: int = 1) -> bool:
    auditor.answered(7, group, [submission], [DONE])
    return bool(auditor.take())


@pytest.mark.parametrize(
    ("submission", "is_audited"),
    [
        (put(b"money/1"), True),
        (put(b"mone"), False),
        (wire.Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"z")), True),
        (wire.Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"b")), False),
        (wire.Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"\x00")), True),
        (wire.Submission(delete_range=wire.DeleteRange(key=b"zzz", range_end=b"\x00")), False),
        (wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=1000)), False),
    ],
)
def test_writes_under_audited_prefix_are_logged(
    submission: wire.Submission, is_audited: bool
) -> None:
    assert audited(Auditor([b"money/"], is_on=True), submission) is is_audited


def test_write_in_nested_txn_is_logged() -> None:
    inner = wire.Txn(failure=[wire.Operation(put=wire.Put(key=b"money/1", value=b"9"))])
    outer = wire.Submission(txn=wire.Txn(success=[wire.Operation(txn=inner)]))
    assert list(written(outer)) == [(b"money/1", b"")]
    assert audited(Auditor([b"money/"], is_on=True), outer)


def test_catalog_commands_are_logged_with_outcome() -> None:
    auditor = Auditor([], is_on=True)
    removal = wire.Submission(remove_user=wire.RemoveUser(name="x"), principal=3)
    auditor.answered(7, 0, [removal, removal], [DONE, REFUSED])
    done, refused = auditor.take()
    assert (done.what, done.user, done.about, done.outcome) == (
        "remove_user",
        3,
        {"name": "x"},
        "done",
    )
    assert (refused.outcome, refused.reason) == ("refused", "no user is named 'x'")


def test_secrets_are_not_logged() -> None:
    password = wire.PasswordHash(salt=b"salty", hash=b"hashed")
    add = wire.Submission(add_user=wire.AddUser(name="ann", password=password))
    assert described(add) == ("add_user", {"name": "ann"})
    assert "secret" not in str(described(put(b"a", b"secret")))


def test_denials_are_logged_up_to_limit() -> None:
    auditor = Auditor([], is_on=True)
    error = wire.Error(code=wire.PERMISSION_DENIED, message="no")
    for _ in range(RECORDS_MAX + 5):
        auditor.denied(7, Identity(2, "bob"), put(b"a"), error)
    actions = auditor.take()
    assert len(actions) == RECORDS_MAX + 1
    assert actions[-1].about == {"acts": 5}


def writing(*keys: bytes) -> list[wire.Operation]:
    return [wire.Operation(put=wire.Put(key=key, value=b"secret")) for key in keys]


def audit_details(submission: wire.Submission, result: wire.Result) -> list[dict[str, object]]:
    """Return the details of the records that a command produces when money/ is audited."""
    auditor = Auditor([b"money/"], is_on=True)
    auditor.answered(7, 1, [submission], [result.SerializeToString()])
    return [act.about for act in auditor.take()]


def txn_result(*results: wire.Result, succeeded: bool) -> wire.Result:
    return wire.Result(txn=wire.TxnResult(succeeded=succeeded, results=results))


PUT_RESULT = wire.Result(put=wire.PutResult(revision=2))


def test_failed_cas_is_not_logged() -> None:
    cas = wire.Submission(txn=wire.Txn(success=writing(b"money/1")))
    assert audit_details(cas, txn_result(succeeded=False)) == []
    assert audit_details(cas, txn_result(PUT_RESULT, succeeded=True)) == [{"keys": ["money/1"]}]


def test_only_executed_branches_are_logged() -> None:
    inner = wire.Txn(success=writing(b"money/1"), failure=writing(b"money/2"))
    outer = wire.Txn(success=[wire.Operation(txn=inner)], failure=writing(b"money/3"))
    txn = wire.Submission(txn=outer)
    assert audit_details(
        txn, txn_result(txn_result(PUT_RESULT, succeeded=False), succeeded=True)
    ) == [{"keys": ["money/2"]}]
    unknown = wire.Result(error=wire.Error(code=wire.UNCERTAIN))
    assert audit_details(txn, unknown) == [{"keys": ["money/1", "money/2", "money/3"]}]


def test_audited_keys_are_named_first_and_the_rest_is_counted() -> None:
    others = [f"a{number:02}" for number in range(KEYS_MAX + 1)]
    writes = writing(*(key.encode() for key in others), b"money/1")
    result = txn_result(*[PUT_RESULT] * len(writes), succeeded=True)
    assert audit_details(wire.Submission(txn=wire.Txn(success=writes)), result) == [
        {"keys": ["money/1", *others[: KEYS_MAX - 1]], "more_keys": 2}
    ]


TRANSACTION = wire.TransactionId(number=bytes(range(16)), primary=3, not_after=1700)


def decide_result(outcome: wire.TransactionOutcome) -> wire.Result:
    return wire.Result(decide=wire.DecideResult(outcome=outcome))


def test_transaction_steps_are_logged_with_client_visible_id() -> None:
    part = wire.TransactionPart(writes=writing(b"money/1"))
    prepare = wire.Submission(prepare=wire.Prepare(transaction=TRANSACTION, part=part))
    about = {"transaction": text_of(TRANSACTION), "keys": ["money/1"]}
    assert audit_details(prepare, wire.Result.FromString(DONE)) == [about]
    commit = wire.Submission(decide=wire.Decide(transaction=TRANSACTION, commit=True, part=part))
    assert audit_details(commit, decide_result(wire.COMMITTED)) == [
        about | {"decision": "committed"}
    ]


def test_abort_with_participants_is_logged() -> None:
    decide = wire.Submission(decide=wire.Decide(transaction=TRANSACTION, participants=[1]))
    assert audit_details(decide, decide_result(wire.ABORTED)) == [
        {"transaction": text_of(TRANSACTION), "decision": "aborted", "keys": []}
    ]
    assert audit_details(decide, decide_result(wire.COMMITTED)) == []
    alone = wire.Submission(decide=wire.Decide(transaction=TRANSACTION))
    assert audit_details(alone, decide_result(wire.ABORTED)) == []


def test_recipes_are_logged_by_name() -> None:
    (about,) = audit_details(put(b"\x00queue\x00{money/q}\x00job"), PUT_RESULT)
    assert about["recipes"] == ["queue money/q"]
    lock = wire.Txn(success=writing(b"\x00lock\x00{money/l}\x001", b"\x00lock\x00{money/l}\x002"))
    (about,) = audit_details(
        wire.Submission(txn=lock), txn_result(PUT_RESULT, PUT_RESULT, succeeded=True)
    )
    assert about["recipes"] == ["lock money/l"]


@pytest.mark.parametrize(
    ("key", "end", "is_audited"),
    [
        (b"\x00queue\x00{money/q}\x00", b"\x00queue\x00{money/q}\x01", True),
        (b"\x00queue\x00{other}\x00", b"\x00queue\x00{other}\x01", False),
        (b"\x00queue\x00", b"\x00queue\x01", True),
        (b"\x00odd", b"", False),
    ],
)
def test_range_that_may_contain_audited_recipe_is_logged(
    key: bytes, end: bytes, is_audited: bool
) -> None:
    deletion = wire.Submission(delete_range=wire.DeleteRange(key=key, range_end=end))
    assert audited(Auditor([b"money/"], is_on=True), deletion) is is_audited


def test_compaction_is_logged_without_audited_prefix() -> None:
    auditor = Auditor([], is_on=True)
    compact = wire.Submission(compact=wire.Compact(revision=5))
    auditor.answered(7, 2, [put(b"a"), compact], [DONE, DONE])
    (act,) = auditor.take()
    assert (act.what, act.about) == ("compact", {"revision": 5, "group": 2})


# --- The file ---


def lines_of(path: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_line_has_user_action_address_and_time(tmp_path: Path) -> None:
    log = AuditLog(tmp_path / "audit.log", "n1", pytest.fail)
    log.write(user="ann", address="10.0.0.7:5", act="put", about={"key": "ü\n"}, outcome="done")
    log.close()
    (line,) = lines_of(tmp_path / "audit.log")
    assert line.pop("at")
    assert line == {
        "node": "n1",
        "user": "ann",
        "address": "10.0.0.7:5",
        "act": "put",
        "about": {"key": "ü\n"},
        "outcome": "done",
    }
    assert stat.S_IMODE((tmp_path / "audit.log").stat().st_mode) == 0o600


def test_rotated_file_is_reopened(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    log = AuditLog(path, "n1", pytest.fail)
    log.write(user="ann", address="", act="first", about={}, outcome="done")
    while not path.read_text():
        os.sched_yield()
    path.rename(tmp_path / "audit.log.1")
    log.write(user="ann", address="", act="second", about={}, outcome="done")
    log.close()
    assert [line["act"] for line in lines_of(tmp_path / "audit.log.1")] == ["first"]
    assert [line["act"] for line in lines_of(path)] == ["second"]


def test_slow_disk_does_not_block_writer(tmp_path: Path) -> None:
    """The audit log is written to a pipe that is not read at first, which simulates a slow disk."""
    path = tmp_path / "audit.log"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    log = AuditLog(path, "n1", pytest.fail)
    about = {"key": "k" * (WAITING_MAX // 100)}
    while not log.lost:
        log.write(user="ann", address="", act="put", about=about, outcome="done")
    assert log.lost
    found: list[str] = []

    def read() -> None:
        os.set_blocking(reader, True)
        with open(reader, encoding="utf-8") as lines:
            found.extend(lines)

    reading = threading.Thread(target=read)
    reading.start()
    while log._waiting > WAITING_MAX // 2:
        os.sched_yield()
    log.write(user="ann", address="", act="last", about={}, outcome="done")
    log.close()
    reading.join()
    actions = [json.loads(line) for line in found]
    assert actions[-1]["act"] == "last"
    assert sum(one["about"]["lines"] for one in actions if one["act"] == "lost") == log.lost


def test_unwritable_path_is_rejected_immediately(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="cannot write the audit log"):
        AuditLog(tmp_path / "missing" / "audit.log", "n1", pytest.fail)


def test_audit_log_named_dash_goes_to_standard_output(capfd: pytest.CaptureFixture[str]) -> None:
    log = AuditLog(Path("-"), "n1", pytest.fail)
    log.write(user="ada", address="", act="login", about="", outcome="ok")
    log.close()
    assert json.loads(capfd.readouterr().out)["node"] == "n1"
