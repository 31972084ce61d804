"""How a restore and a reset read the options of their node."""

import asyncio

import pytest

from kvorum_proto.files.restore_request import RestoreOptions, RestoreTarget, encode_request
from kvorum_server import offline
from kvorum_server.config.options import Config
from kvorum_server.node.restored_start import complete_restore
from kvorum_server.storage.pending_restore import read_pending
from kvorum_server.transport.node_tls import NodeDialler
from tests.unit.server.offline.restore_setup import file_of

MEMBERS = "n1=h:1,n2=h:2,n3=h:3"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Return a function that runs a tool with variables, and returns its error message."""
    monkeypatch.chdir(tmp_path)
    file_of(tmp_path / "a.kvb")

    def run_tool(tool, *flags, **variables):
        if tool == "restore":
            pairs = (flag.removeprefix("--").split("=", 1) for flag in flags)
            target = RestoreTarget(**{name.replace("-", "_"): value for name, value in pairs})
            flags = [encode_request("a.kvb", target, RestoreOptions(revision_min=1))]
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(f"KVORUM_{name}", str(value))
            code = offline.run(tool, flags)
        error = capsys.readouterr().err
        assert code == (2 if error else 0), error
        return error

    return run_tool


def restored_name(data):
    return read_pending(data).bootstrap.members[0].name


@pytest.mark.parametrize("tool", ["restore", "reset"])
def test_flags_override_variables_which_override_the_file(run, tmp_path, tool):
    file = tmp_path / "node.toml"
    file.write_text(f'name = "n1"\ndata = "{tmp_path}/n1"\ninitial_cluster = "{MEMBERS}"')
    variables = {"CONFIG": "missing.toml", "NAME": "n2", "DATA": tmp_path / "n2"}
    assert not run(tool, f"--config={file}", "--name=n3", "--data=n3", **variables)
    assert not run(tool, f"--config={file}", **variables)
    assert not run(tool, CONFIG=file)
    for name in ("n1", "n2", "n3"):
        assert read_pending(tmp_path / name).is_complete
        assert tool == "reset" or restored_name(tmp_path / name) == name


@pytest.mark.parametrize("tool", ["restore", "reset"])
def test_variables_of_a_client_are_ignored(run, tmp_path, tool):
    client = {"ENDPOINTS": "h:1", "TLS_CA": '"missing.pem"', "TLS_KEY": "admin.key"}
    assert not run(tool, DATA=tmp_path / "data", NAME="n2", INITIAL_CLUSTER=MEMBERS, **client)


@pytest.mark.parametrize("tool", ["restore", "reset"])
@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ({}, "give a node's --config"),
        ({"DATA": "data"}, "relative path data"),
        ({"DATA": ""}, "cannot be empty"),
        ({"DATA_DIR": "/data"}, "KVORUM_DATA_DIR is not an option"),
        ({"CONFIG": "missing.toml"}, "KVORUM_CONFIG: cannot read"),
    ],
)
def test_uncertain_directory_is_rejected(run, tmp_path, tool, variables, error):
    assert error in run(tool, NAME="n1", INITIAL_CLUSTER=MEMBERS, **variables)
    assert list(tmp_path.iterdir()) == [tmp_path / "a.kvb"]


def test_default_name_is_rejected_among_several_members(run, tmp_path):
    error = run("restore", DATA=tmp_path / "data", INITIAL_CLUSTER=MEMBERS)
    assert "pass --name with this node's name, one of n1, n2, n3" in error
    assert read_pending(tmp_path / "data") is None


@pytest.mark.parametrize("owner", ["n1", "n2"])
def test_name_must_match_the_old_data(run, tmp_path, owner):
    data = tmp_path / "data"
    assert not run("restore", DATA=data, NAME=owner, INITIAL_CLUSTER=f"{owner}=h:1")
    asyncio.run(complete_restore(Config(name=owner, data=data), NodeDialler(), None))
    members = f"--initial-cluster={MEMBERS}"
    assert f"directory of '{owner}'" in run("restore", members, DATA=data, NAME="n3")
    assert f"directory of '{owner}'" in run("reset", DATA=data, NAME="n3")
    assert not (data / "old-1").exists()
    if owner == "n1":
        assert not run("restore", members, DATA=data)
    else:
        assert "pass --name n2" in run("restore", members, DATA=data)
        assert not run("reset", DATA=data)
    assert (data / "old-1/log").is_dir()
