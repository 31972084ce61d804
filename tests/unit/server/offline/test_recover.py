"""``kvorum-server recover``: operator decisions are validated, durable and applied."""

import io
import re
import shutil
from pathlib import Path

import pytest

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import KIB, Config
from kvorum_server.offline import TOOLS, ToolError, run
from kvorum_server.offline.recover import EntryName, skip_entry
from kvorum_server.offline.verify import show_entry, verify
from kvorum_server.storage.record import (
    EntriesAppended,
    entry_checksum,
)
from kvorum_server.types import Entry, EntryKind
from tests.unit.server.multigroup.manager_setup import GROUP, encoded, put
from tests.unit.server.offline.offline_setup import (
    IDENTITY,
    DiskNode,
    entry,
    fingerprint,
    survivor,
    value,
    write_member_log,
)

OLD_ID = (b"c" * 16).hex()


def checksum_shown(data: Path, index: int) -> int:
    """Return the checksum of an entry as shown to the operator."""
    match = re.search(r"^checksum  ([0-9a-f]{8})$", show_entry(data, GROUP, index), re.MULTILINE)
    assert match is not None
    return int(match[1], 16)


# --- Skip an entry ---


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """Return a stopped node with unapplied puts of a, b and c in its log."""
    data = tmp_path / "data"
    node = DiskNode(data)
    node.found()
    for key in (b"a", b"b", b"c"):
        node.submit(put(key))
    node.stop(flush=False)
    shutil.rmtree(data / "state")
    return data


def entry_index_of(data: Path, key: bytes) -> int:
    """Return the index of the entry that puts `key`."""
    report = verify(data, lambda what, done, count: None)
    for index in range(report.groups[GROUP].log_first, report.groups[GROUP].log_last + 1):
        if f'key: "{key.decode()}"' in show_entry(data, GROUP, index):
            return index
    raise AssertionError(f"no entry puts {key!r}")


def test_a_skipped_entry_is_applied_as_an_empty_one(stopped: Path) -> None:
    index = entry_index_of(stopped, b"b")
    skip_entry(stopped, EntryName(GROUP, index, checksum_shown(stopped, index)))
    assert verify(stopped, lambda what, done, count: None).groups[GROUP].skipped == [index]
    node = DiskNode(stopped)
    node.lead()
    assert [value(node, key) for key in (b"a", b"b", b"c")] == [b"v", None, b"v"]
    assert node.names.count("entry skipped") == 1
    node.submit(put(b"d"))
    assert value(node, b"d") == b"v"
    node.stop()
    node = DiskNode(stopped)
    assert value(node, b"b") is None, "the state is what it was before the restart"
    node.stop()


def test_skipped_entry_is_compacted_immediately(stopped: Path) -> None:
    """An operator has made this node skip a log entry. Other nodes would not skip it, so the entry
    must be removed from the log before the partition can move to another node.
    """
    rare_checkpoints = Config(
        segment_bytes=16 * KIB, checkpoint_entries=10_000, log_tail_entries=1000
    )
    index = entry_index_of(stopped, b"b")
    skip_entry(stopped, EntryName(GROUP, index, checksum_shown(stopped, index)))
    node = DiskNode(stopped, rare_checkpoints)
    node.lead()
    node.tick()
    node.tick()
    start = node.manager.replicas[GROUP].log_start
    node.stop()
    assert start >= index, "a new replica that received the log would apply the skipped entry"
    assert verify(stopped, lambda what, done, count: None).groups[GROUP].skipped == []


def test_an_entry_with_another_checksum_is_not_skipped(stopped: Path) -> None:
    before = fingerprint(stopped)
    index = entry_index_of(stopped, b"b")
    with pytest.raises(
        ToolError, match=r"has checksum [0-9a-f]{8} on this node, but you gave 00000001"
    ):
        skip_entry(stopped, EntryName(GROUP, index, 1))
    assert fingerprint(stopped) == before


def test_an_entry_that_is_applied_is_not_skipped(stopped: Path) -> None:
    index = entry_index_of(stopped, b"b")
    node = DiskNode(stopped)
    node.lead()
    node.stop()
    with pytest.raises(ToolError, match="this node has already applied it"):
        skip_entry(stopped, EntryName(GROUP, index, checksum_shown(stopped, index)))


def test_only_commands_can_be_skipped(stopped: Path) -> None:
    with pytest.raises(ToolError, match="is a no_op entry; only commands"):
        skip_entry(stopped, EntryName(GROUP, 1, checksum_shown(stopped, 1)))


def test_a_group_without_a_replica_here_has_nothing_to_skip(stopped: Path) -> None:
    with pytest.raises(ToolError, match="has no replica of group 8"):
        skip_entry(stopped, EntryName(8, 1, 1))


def test_an_entry_of_a_later_level_needs_an_upgrade(tmp_path: Path) -> None:
    later = Entry(1, 3, EntryKind.COMMANDS, 0, FEATURE_LEVEL + 1, encoded(put(b"a")))
    survivor(tmp_path, [later])
    with pytest.raises(ToolError, match="upgrade kvorum-server so that"):
        skip_entry(tmp_path, EntryName(GROUP, 1, entry_checksum(later)))


@pytest.mark.parametrize("checksum_matches", [True, False])
def test_skip_of_future_entry_applies_only_if_checksum_matches(
    tmp_path: Path, checksum_matches: bool
) -> None:
    log = [entry(1, put(b"a")), entry(2, put(b"b"))]
    survivor(tmp_path, log[:1], members=(IDENTITY,))
    named = log[1] if checksum_matches else entry(2, put(b"something else"))
    skip_entry(tmp_path, EntryName(GROUP, 2, entry_checksum(named)))
    write_member_log(tmp_path, [EntriesAppended(GROUP, 1, (log[1],))], members=(IDENTITY,))
    node = DiskNode(tmp_path)
    node.lead()
    assert value(node, b"a") == b"v"
    assert value(node, b"b") == (None if checksum_matches else b"v")
    node.stop()


# --- The command line ---


def test_the_cluster_id_may_be_given_beforehand(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    survivor(tmp_path, [entry(1, put(b"a"))])
    assert run("recover", ["--data", str(tmp_path), "--force-new-cluster", "--yes", "no"]) == 1
    assert "'no' is not the id of the cluster" in capsys.readouterr().err
    assert run("recover", ["--data", str(tmp_path), "--force-new-cluster", "--yes", OLD_ID]) == 0
    shown = capsys.readouterr().out
    assert "MAY BE LOST" in shown
    assert "kvorum member add" in shown


def test_recovery_without_confirmation_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    survivor(tmp_path, [entry(1, put(b"a"))])
    before = fingerprint(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO(""))
    assert run("recover", ["--data", str(tmp_path), "--force-new-cluster"]) == 1
    assert "'' is not the id of the cluster; nothing was changed" in capsys.readouterr().err
    assert fingerprint(tmp_path) == before
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{OLD_ID}\n"))
    assert run("recover", ["--data", str(tmp_path), "--force-new-cluster"]) == 0
    assert "Type the cluster id to continue" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["recover", "--data", "x"], "one of the arguments --skip-entry --force-new-cluster"),
        (["recover", "--data", "x", "--skip-entry", "1:2"], "must be GROUP:INDEX:CHECKSUM"),
        (["verify", "--data", "x", "--entry", "1"], "must be GROUP:INDEX, for example 1:17"),
        (["verify"], "the following arguments are required: --data"),
        (["verify", "--data", "/nowhere"], "is not the data directory of a node"),
    ],
)
def test_invalid_option_gives_one_line_error(
    arguments: list[str], line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments[0], arguments[1:]) == 2
    output = capsys.readouterr().err
    assert output.startswith("kvorum-server: ")
    assert output.count("\n") == 1
    assert line in output


@pytest.mark.parametrize("tool", TOOLS)
def test_every_tool_has_help(tool: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        run(tool, ["--help"])
    assert ended.value.code == 0
    assert f"usage: kvorum-server {tool}" in capsys.readouterr().out
