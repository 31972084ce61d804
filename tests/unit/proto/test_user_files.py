"""Tests for decoding user-edited files and for expanding ``~`` in paths."""

import json
from pathlib import Path

import click
import pytest

from kvorum_cli.local.cluster import load_manifest
from kvorum_cli.main import run
from kvorum_cli.settings import UserPath
from kvorum_proto.files.user_files import decode_text, expand_home
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import load

TEXT = "name = 'n1' # Größe 日本\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        b"\xfe\xff" + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
    ],
)
def test_unambiguous_encodings_are_decoded(data: bytes) -> None:
    assert decode_text(data) == TEXT


def test_line_endings_are_converted() -> None:
    assert decode_text(b"then\r put a 1\r") == "then\n put a 1\n"
    assert decode_text(b"then\r\n put a 1\r\n") == "then\n put a 1\n"


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf", b"\xff\xfe"])
def test_empty_file_decodes_to_empty_string(data: bytes) -> None:
    assert decode_text(data) == ""


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("a\nGröße".encode("cp1252"), "line 2 is not UTF-8; save the file as UTF-8"),
        ("a\nb".encode("utf-16")[:-1], "line 2 is not UTF-16-LE; save the file as UTF-8"),
    ],
)
def test_undecodable_file_error_names_line(data: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=f"^{message}$"):
        decode_text(data)


def test_cluster_manifest_with_bom_is_loaded(tmp_path: Path) -> None:
    content = {
        "format": 1,
        "nodes": [{"name": "n1", "address": "127.0.0.1:7400"}],
        "partitions": 1,
        "replicas": 1,
        "consensus": "raft",
    }
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "cluster.json").write_text(json.dumps(content), encoding)
        manifest = load_manifest(tmp_path)
        assert manifest is not None
        assert manifest.endpoints == "127.0.0.1:7400"


# --- Home directory expansion ---


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a temporary home directory that differs from the working directory."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def test_leading_tilde_expands_to_home(home: Path) -> None:
    assert expand_home("~/kv") == home / "kv"
    assert expand_home("~") == home
    for other in ("~kv", "./~/kv", "/kv/~", "kv~"):
        assert expand_home(expand_home(other)).absolute() == Path(other).absolute()


def test_data_below_a_directory_named_tilde_is_not_ignored(home: Path, capsys) -> None:
    Path("~/kv").mkdir(parents=True)
    remedy = f"{Path.cwd() / '~/kv'} exists; move that directory to {home}/kv"
    with pytest.raises(ConfigError) as raised:
        load(["--data=~/kv"], {})
    assert remedy in str(raised.value)
    assert run(["up", "--data=~/kv"]) == 2
    assert remedy in capsys.readouterr().err
    assert not home.exists()
    assert load(["--data=./~/kv"], {}).data == Path.cwd() / "~/kv"
    assert load(["--data=~/other"], {}).data == home / "other"


def test_server_and_cli_expand_tilde(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    home.mkdir()
    (home / "node.toml").write_text("data = '~/kv'\n")
    assert load(["--config=~/node.toml"], {}).data == home / "kv"
    assert load([], {"KVORUM_DATA": "~/kv"}).data == home / "kv"
    assert load(["--data=./~/kv"], {}).data == Path.cwd() / "~/kv"
    command = click.Command("x", params=[click.Option(["--data"], type=UserPath(path_type=Path))])
    assert command.make_context("x", ["--data=~/kv"]).params == {"data": home / "kv"}
    (home / "change.txn").write_text("put a 1\n")
    assert run(["txn", "--file=~/change.txn"]) == 2
    assert "line 1: 'put' appears before the first heading" in capsys.readouterr().err
