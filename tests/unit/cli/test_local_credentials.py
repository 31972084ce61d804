"""Tests for the certificates that `kvorum up --tls` creates and renews."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvorum import TLS
from kvorum_cli.certificates import make_ca, make_node
from kvorum_cli.local.cluster import ClusterOptions, LocalCluster, load_manifest
from kvorum_cli.local.credentials import ADMIN, certify, files_of_node, files_of_user, user_name
from kvorum_cli.local.supervisor import json_cluster
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.net.tls import Tls, TlsFiles
from tests.kit.tls import handshake


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (directory / "certificates").glob("?*.*")}


def test_missing_certificates_are_created_and_existing_ones_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOGNAME", "ann")
    certify(tmp_path, ["n1", "n2"])
    before = contents(tmp_path)
    assert before.keys() == {
        f"{one}.{end}" for one in ("ca", "n1", "n2", "ann") for end in ("pem", "key")
    }
    certify(tmp_path, ["n1", "n2", "n3"])
    after = contents(tmp_path)
    assert {name: after[name] for name in before} == before
    assert "n3.pem" in after
    user, node = files_of_user(tmp_path), files_of_node(tmp_path, "n3")
    client, server = (
        Tls(TlsFiles(str(files.ca), str(files.certificate), str(files.key)))
        for files in (user, node)
    )
    assert handshake(client.client(), server.server(), "127.0.0.1").client == Names(user="ann")


def test_expiring_certificate_is_renewed(tmp_path: Path) -> None:
    certify(tmp_path, ["n1", "n2"])
    make_node(tmp_path / "certificates", "n1", days=20, force=True)
    before = contents(tmp_path)
    certify(tmp_path, ["n1", "n2"])
    after = contents(tmp_path)
    assert {name for name in before if before[name] != after[name]} == {"n1.pem", "n1.key"}


def test_renewed_ca_reissues_all_certificates(tmp_path: Path) -> None:
    make_ca(tmp_path / "certificates", now=datetime.now(UTC) - timedelta(days=3640))
    make_node(tmp_path / "certificates", "n1")
    before = contents(tmp_path)
    certify(tmp_path, ["n1"])
    after = contents(tmp_path)
    assert not {name for name in before if before[name] == after[name]}


@pytest.mark.parametrize(
    ("login", "name"),
    [("ann", "ann"), ("n1", ADMIN), ("ca", ADMIN), ("a b", ADMIN), ("nora", "nora")],
)
def test_user_name_is_login_name_unless_reserved_or_invalid(
    login: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOGNAME", login)
    assert user_name() == name


def test_tls_setting_is_persisted(tmp_path: Path) -> None:
    cluster = LocalCluster.prepare(tmp_path, ClusterOptions(tls=True))
    cluster.record()
    (tmp_path / "n1").mkdir()
    assert LocalCluster.prepare(tmp_path, ClusterOptions()).manifest.tls
    assert not LocalCluster.prepare(tmp_path, ClusterOptions(tls=False)).manifest.tls
    assert load_manifest(tmp_path) == cluster.manifest
    command = cluster.command_of(cluster.manifest.nodes[1])
    certificate = command[command.index("--tls-certificate") + 1]
    assert certificate == str(tmp_path / "certificates" / "n2.pem")
    files = files_of_user(tmp_path)
    assert cluster.tls == TLS(files.ca, files.certificate, files.key)


def test_manifest_without_tls_field_means_no_tls(tmp_path: Path) -> None:
    cluster = LocalCluster.prepare(tmp_path, ClusterOptions())
    cluster.record()
    path = tmp_path / "cluster.json"
    content = json.loads(path.read_text())
    del content["tls"]
    path.write_text(json.dumps(content))
    assert load_manifest(tmp_path) == cluster.manifest
    assert cluster.tls is False


def test_json_output_includes_client_env_file(tmp_path: Path) -> None:
    cluster = LocalCluster.prepare(tmp_path / "my data", ClusterOptions(tls=True))
    assert json_cluster(cluster)["client_file"] == str(tmp_path / "my data" / "client.env")
