"""Settings with quotes or invisible characters, and backups to a path."""

import io

import pytest

from kvorum import AsyncClient, Client, InvalidRequest
from kvorum.limits import KvorumStorage
from kvorum.testing import Cluster
from kvorum_cli.main import run
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import load


@pytest.fixture(scope="module")
def node():
    with Cluster(nodes=1) as cluster:
        yield cluster


@pytest.mark.parametrize("name", ["shop\r", "shop\n", "shop ", "\ufeffshop", '"shop"', "'shop'"])
def test_namespace_with_stray_characters_is_accepted_only_as_bytes(node, name, monkeypatch, capsys):
    with node.client(namespace=name.encode()) as kv:
        kv.put("key", "kept")
    with pytest.raises(InvalidRequest, match="as bytes") as raised:
        node.client(namespace=name)
    assert repr(name) in str(raised.value)
    monkeypatch.setenv("KVORUM_NAMESPACE", name)
    with pytest.raises(InvalidRequest, match="KVORUM_NAMESPACE"):
        Client(node.endpoints)
    assert run(["--endpoints", node.endpoints, "put", "key", "new"]) != 0
    assert repr(name) in capsys.readouterr().err
    assert run(["--endpoints", node.endpoints, "--namespace", "", "get", f"{name}/key"]) == 0
    assert capsys.readouterr().out == "kept\n"


async def test_namespace_variable_is_the_default_of_the_argument(node, monkeypatch):
    monkeypatch.setenv("KVORUM_NAMESPACE", "team")
    for key, namespace in (("default", None), ("named", "other"), ("outside", False)):
        with Client(node.endpoints, namespace=namespace) as kv:
            kv.put(f"{key}.v", "")
    async with AsyncClient(node.endpoints) as kv:
        await kv.put("async.v", "")
    with pytest.raises(InvalidRequest, match=r"is empty.*namespace=False"):
        Client(node.endpoints, namespace="")
    monkeypatch.setenv("KVORUM_NAMESPACE", "")
    with Client(node.endpoints) as kv:
        keys = [item.key for item in kv.scan(match="*.v")]
    assert keys == [b"other/named.v", b"outside.v", b"team/async.v", b"team/default.v"]


def test_rate_limits_use_the_namespace_variable_unless_the_uri_has_one(node, monkeypatch):
    monkeypatch.setenv("KVORUM_NAMESPACE", "web")
    for path, count in (("", 1), ("/web", 2), ("/api", 1)):
        storage = KvorumStorage(f"kvorum://{node.endpoints}{path}")
        with storage.client:
            assert storage.incr("hits", 600) == count


@pytest.mark.parametrize(("value", "problem"), [('"data"', "quotes"), ("data\r", "character")])
def test_variable_with_stray_characters_is_rejected_only_if_they_take_effect(value, problem):
    with pytest.raises(ConfigError, match=f"KVORUM_DATA .*{problem}.* or pass --data"):
        load([], {"KVORUM_DATA": value})
    assert str(load(["--data", value], {"KVORUM_DATA": value}).data) == value
    assert load([], {"KVORUM_INITIAL_CLUSTER": "n1=127.0.0.1:7400\n"}).name == "n1"


@pytest.mark.parametrize("name", ["TLS_CA", "PASSWORD_FILE", "BALANCING", "TRANSPORT"])
def test_cli_error_names_carriage_return(node, name, monkeypatch, capsys):
    monkeypatch.setenv("KVORUM_USER", "ann")
    monkeypatch.setenv("KVORUM_PASSWORD", "secret")
    monkeypatch.setenv(f"KVORUM_{name}", "value\r")
    assert run(["--endpoints", node.endpoints, "get", "key"]) != 0
    assert "\\r" in capsys.readouterr().err


def test_backup_replaces_path_only_when_complete(node, tmp_path):
    path = tmp_path / "backup.kvb"
    path.write_text("earlier")
    with node.client(timeout=30) as kv:
        with pytest.raises(InvalidRequest):
            kv.backup(path, source="unknown")
        assert [file.read_text() for file in tmp_path.iterdir()] == ["earlier"]
        for given in (path, str(path)):
            assert kv.backup(given).size_bytes == path.stat().st_size
    assert path.stat().st_mode & 0o777 == 0o600
    assert run(["backup", "inspect", str(path)]) == 0


def test_backup_rejects_unusable_destination(node, tmp_path):
    with node.client() as kv:
        with pytest.raises(OSError, match="not a regular file"):
            kv.backup(tmp_path)
        with pytest.raises(FileNotFoundError, match="missing does not exist"):
            kv.backup(tmp_path / "missing" / "backup.kvb")
        for file in (None, io.StringIO()):
            with pytest.raises(TypeError, match="give a path"):
                kv.backup(file)
