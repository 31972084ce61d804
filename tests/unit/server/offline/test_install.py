"""The files that ``kvorum-server install`` writes. tests/deploy/test_guide.py starts the nodes."""

import contextlib
import dataclasses
import json
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.files.node_file import NodeFile, NodeFileError
from kvorum_server import offline
from kvorum_server.offline import ToolError
from kvorum_server.offline.install.command import check_reachable
from kvorum_server.offline.install.files import TEMPLATES, Installation

FIRST = NodeFile(
    cluster="c1",
    written=datetime(2027, 1, 1, tzinfo=UTC),
    name="n1",
    endpoints="10.0.0.1:7400",
    options={"listen": "10.0.0.1:7400", "initial_cluster": "n1=10.0.0.1:7400"},
    ca="ca\n",
    certificate="first certificate\n",
    key="first key\n",
)
SECOND = dataclasses.replace(
    FIRST,
    written=FIRST.written + timedelta(microseconds=1),
    options={"listen": "10.0.0.1:7400", "join": "10.0.0.2:7400"},
    certificate="second certificate\n",
    key="second key\n",
)
CONFIG = "etc/kvorum/kvorum.toml"
UNIT = "etc/systemd/system/kvorum.service"


def install(root, node, programs="/opt/kvorum/bin"):
    installation = Installation(root, node, Path(programs))
    installation.write()
    return installation


def files_of(root):
    files = filter(Path.is_file, root.rglob("*"))
    return {file: (file.read_bytes(), file.stat().st_ino) for file in files}


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_first_installation_writes_only_etc_and_hides_the_key(tmp_path):
    config = install(tmp_path, FIRST, "/srv/kv/bin").config
    assert (config.name, config.data) == ("n1", Path("/var/lib/kvorum/data"))
    assert (tmp_path / config.tls_key.lstrip("/")).read_text() == FIRST.key
    assert [path.name for path in tmp_path.iterdir()] == ["etc"]
    for file, (content, _) in files_of(tmp_path).items():
        assert stat.S_IMODE(file.stat().st_mode) == (0o600 if b"first key" in content else 0o644)
        assert b"/opt/kvorum" not in content
    assert "ExecStart=/srv/kv/bin/kvorum-server " in (tmp_path / UNIT).read_text()


def test_repetition_changes_nothing_even_after_edits(tmp_path):
    install(tmp_path, FIRST)
    edit(tmp_path / CONFIG, "10.0.0.1:7400", "10.0.0.1:7500")
    edit(tmp_path / UNIT, "TasksMax=1024", "TasksMax=2048")
    edit(tmp_path / "etc/kvorum/node.pem", "first", "the operator's")
    before = files_of(tmp_path)
    assert install(tmp_path, FIRST).notes == []
    assert files_of(tmp_path) == before


def test_newer_file_updates_certificate_and_peers_and_keeps_edits(tmp_path):
    install(tmp_path, FIRST)
    edit(
        tmp_path / CONFIG, 'listen = "10.0.0.1:7400"', '# NAT\nlisten = "0.0.0.0:7400"\nweight = 2'
    )
    (tmp_path / CONFIG).chmod(0o640)
    config = install(tmp_path, SECOND).config
    assert (config.join, config.initial_cluster) == ("10.0.0.2:7400", "")
    assert (config.listen, config.weight) == ("0.0.0.0:7400", 2)
    assert "# NAT\n" in (tmp_path / CONFIG).read_text()
    assert stat.S_IMODE((tmp_path / CONFIG).stat().st_mode) == 0o640
    assert (tmp_path / "etc/kvorum/node.key").read_text() == SECOND.key


def test_option_that_both_sides_changed_keeps_the_edit_and_is_reported(tmp_path):
    install(tmp_path, SECOND)
    edit(tmp_path / CONFIG, "10.0.0.2:7400", "db2:7400")
    third = dataclasses.replace(SECOND, options=SECOND.options | {"join": "10.0.0.3:7400"})
    installation = install(tmp_path, third)
    assert installation.config.join == "db2:7400"
    assert "kept your edit of join" in installation.notes[0]


def test_only_unedited_units_follow_the_program(tmp_path):
    install(tmp_path, FIRST)
    edit(tmp_path / UNIT, "TasksMax=1024", "TasksMax=2048")
    (note,) = install(tmp_path, FIRST, "/opt/new/bin").notes
    assert "kept your edits of /etc/systemd/system/kvorum.service" in note
    assert "TasksMax=2048" in (tmp_path / UNIT).read_text()
    assert "/opt/new/bin" in (tmp_path / UNIT).with_name("kvorum-archive.service").read_text()


def test_single_node_that_has_served_never_gets_initial_cluster_again(tmp_path):
    installation = install(tmp_path, FIRST)
    assert installation.founds_alone
    installation.forbid_founding()
    renewed = dataclasses.replace(SECOND, options=FIRST.options)
    for node in (FIRST, renewed):
        assert not install(tmp_path, node).config.initial_cluster


def test_single_node_whose_start_failed_can_create_its_cluster_only_by_a_repetition(tmp_path):
    install(tmp_path, FIRST).postpone_founding()
    assert "initial_cluster" not in (tmp_path / CONFIG).read_text()
    assert install(tmp_path, FIRST).founds_alone


@pytest.mark.parametrize("previous", [None, FIRST])
def test_repetition_completes_an_interrupted_installation(tmp_path, previous):
    if previous:
        install(tmp_path, previous)
    record = tmp_path / "etc/kvorum/installed.node"
    assert Installation(tmp_path, SECOND, Path("/opt/kvorum/bin")).write()[-1] == record
    record.unlink()
    if previous:
        record.write_bytes(previous.encode())
    assert install(tmp_path, SECOND).config.join == "10.0.0.2:7400"
    assert NodeFile.read(record) == SECOND


@pytest.mark.parametrize(
    ("node", "message"),
    [
        (FIRST, "copy the node's current file"),
        (dataclasses.replace(SECOND, name="n2"), "for n2, but this machine runs n1"),
        (dataclasses.replace(SECOND, cluster="c2"), "another cluster"),
        (dataclasses.replace(SECOND, options={"lisen": "a:1"}), "did you mean listen"),
    ],
)
def test_wrong_file_changes_nothing(tmp_path, node, message):
    install(tmp_path, SECOND)
    before = files_of(tmp_path)
    with pytest.raises(ToolError, match=message):
        install(tmp_path, node)
    assert files_of(tmp_path) == before


def test_node_that_was_set_up_by_hand_is_not_overwritten(tmp_path):
    (tmp_path / CONFIG).parent.mkdir(parents=True)
    (tmp_path / CONFIG).write_text((TEMPLATES / "kvorum.toml").read_text())
    with pytest.raises(ToolError, match="was not written by this command"):
        install(tmp_path, FIRST)


@pytest.mark.parametrize("path", ["/home/ann/.venv/bin", "/root/.local/bin", "/tmp/venv/bin"])
def test_program_that_the_unit_hides_is_rejected(path):
    with pytest.raises(ToolError, match="the service cannot read"):
        check_reachable(Path(path))
    check_reachable(Path("/opt", path.lstrip("/")))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_saved_on_windows_is_read(tmp_path, encoding):
    (tmp_path / "n1.node").write_text(FIRST.encode().decode(), encoding, newline="\r\n")
    assert NodeFile.read(tmp_path / "n1.node") == FIRST


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "No such file"),
        (b"", "not a complete node file"),
        (FIRST.encode()[:-20], "not a complete node file"),
        (b"-----BEGIN CERTIFICATE-----", "not a complete node file"),
        (b'{"format": 2}', "upgrade kvorum"),
    ],
)
def test_unusable_file_is_one_line_of_error(tmp_path, capsys, content, message):
    if content is not None:
        (tmp_path / "n1.node").write_bytes(content)
    assert offline.run("install", [str(tmp_path / "n1.node"), "--root", str(tmp_path)]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["listen", "zone", ""]), inner),
    max_leaves=4,
)


@given(st.sampled_from(list(json.loads(FIRST.encode()))), VALUES)
def test_any_value_of_a_field_is_accepted_or_reported(tmp_path_factory, field, value):
    file = tmp_path_factory.getbasetemp() / "fuzzed.node"
    file.write_text(json.dumps(json.loads(FIRST.encode()) | {field: value}))
    with contextlib.suppress(NodeFileError, ToolError):
        node = NodeFile.read(file)
        assert Installation(file.with_suffix(""), node, Path("/bin")).config.name == node.name
