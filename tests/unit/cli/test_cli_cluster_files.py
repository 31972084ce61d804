"""``kvorum cluster create`` and ``renew``, and the directory that they write."""

import dataclasses
import json
import shutil
import stat
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvorum_cli.certificates import Certificate, certificate_in
from kvorum_cli.cluster_directory import ClusterDirectory, NewNode
from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from kvorum_proto.files.node_file import NodeFile

THREE = "n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3"


@pytest.fixture
def kvorum(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run_line(line, code=Exit.OK):
        capsys.readouterr()
        assert run(line.split()) == code
        return "".join(capsys.readouterr())

    return run_line


def node(name):
    return NodeFile.read(Path(f"prod/{name}.node"))


def serials():
    return {file.stem: certificate_in(file).serial for file in Path("prod").glob("*.pem")}


def add_second_node():
    addresses = ["10.0.0.1:7400", "10.0.0.2:7400"]
    ClusterDirectory.open(Path("prod")).add(NewNode("n2", addresses[1]), addresses, addresses)


def test_node_file_has_its_own_options_and_key_only(kvorum):
    zones = "--zone n1=a --zone n2=b --zone n3=c"
    fixed = "--partitions 4 --consensus paxos --write-quorum 2"
    kvorum(f"cluster create prod n1=10.0.0.1 n2=db2:7500 n3=[fd00::3] {zones} {fixed}")
    assert node("n2").options == {
        "listen": "0.0.0.0:7500",
        "advertise": "db2:7500",
        "zone": "b",
        "initial_admin": "admin",
        "initial_cluster": "n1=10.0.0.1:7400,n2=db2:7500,n3=[fd00::3]:7400",
        "partitions": 4,
        "consensus": "paxos",
        "write_quorum": 2,
    }
    assert node("n3").options["listen"] == "[fd00::3]:7400"
    assert Certificate.parse(node("n3").certificate, Path()).hosts[0] == "fd00::3"
    assert Path("prod/n2.node").read_text().count("BEGIN PRIVATE KEY") == 1
    assert node("n2").key == Path("prod/n2.key").read_text()
    assert stat.S_IMODE(Path("prod/n2.node").stat().st_mode) == 0o600
    assert stat.S_IMODE(Path("prod").stat().st_mode) == 0o700


def test_key_in_the_ca_certificate_file_reaches_no_node(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    with Path("prod/ca.pem").open("a") as file:
        file.write(Path("prod/ca.key").read_text())
    kvorum("cluster renew prod")
    assert "PRIVATE KEY" not in node("n1").ca


def test_shell_exports_the_variables_of_a_directory_with_special_characters(tmp_path):
    directory = tmp_path / "it's $(a) prod"
    assert run(["cluster", "create", str(directory), "n1=10.0.0.1", "n2=[::1]:7500"]) == Exit.OK
    script = '. "$0" && printenv KVORUM_ENDPOINTS KVORUM_TLS_CA'
    shown = subprocess.check_output(["sh", "-c", script, directory / "admin.env"], text=True)
    assert shown.splitlines() == ["10.0.0.1:7400,[::1]:7500", str(directory / "ca.pem")]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("prod", "NAME=HOST"),
        ("n1=10.0.0.1 n2=10.0.0.2", "the directory is missing"),
        ("prod 10.0.0.1", "must have the form NAME=HOST"),
        ("prod n1=", "must have the form NAME=HOST"),
        ("prod n1=10.0.0.1,n2=10.0.0.2", "as its own argument"),
        ("prod n1=10.0.0.1 N1=10.0.0.2", "'n1' appears twice"),
        ("prod n1=10.0.0.1 n2=10.0.0.1:7400", "'10.0.0.1:7400' appears twice"),
        ("prod n1=10.0.0.1 n2=10.0.0.256", "at which others can reach n2"),
        ("prod n1=0.0.0.0", "at which others can reach n1"),
        ("prod n1=fd00::1", "[fd00::1]:7400"),
        ("prod n1=https://db1", "at which others can reach n1"),
        ("prod ../n1=10.0.0.1", "not a valid node name"),
        ("prod admin=10.0.0.1", "cannot be named 'admin'"),
        ("prod ca=10.0.0.1", "cannot be named 'ca'"),
        (f"prod {THREE} --zone n1=a", "each of n1, n2, n3"),
        (f"prod {THREE} --zone a", "NAME=ZONE"),
        (f"prod {THREE} --replicas 5", "at least 5 nodes"),
        (f"prod {THREE} --write-quorum 2", "needs --consensus paxos"),
    ],
)
def test_invalid_cluster_is_rejected_before_anything_is_written(kvorum, arguments, message):
    assert message in kvorum(f"cluster create {arguments}", Exit.USAGE)
    assert not list(Path().iterdir())


def test_existing_directory_is_not_overwritten(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    before = serials()
    assert "not empty" in kvorum(f"cluster create prod {THREE}", Exit.REFUSED)
    assert serials() == before


def test_renewal_replaces_every_certificate_and_keeps_the_old_ones(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    hint = kvorum("cert node n1 --host 10.0.0.1 --host balancer --force --directory prod")
    assert "kvorum cluster renew prod" in hint
    kvorum("cert client system:ann --browser --directory prod")
    before, old = serials(), node("n1")
    result = json.loads(kvorum("cluster renew prod --days 30 --output json"))
    after, new = serials(), node("n1")
    assert {name for name in after if after[name] != before[name]} == {"n1", "admin", "system_ann"}
    assert list(result["browser_passwords"]) == ["prod/system_ann.p12"]
    certificate = Certificate.parse(new.certificate, Path())
    assert certificate.serial == after["n1"]
    assert certificate.hosts[:2] == ("10.0.0.1", "balancer")
    assert certificate.ends < datetime.now(UTC) + timedelta(days=31)
    assert (new.cluster, new.options) == (old.cluster, old.options)
    assert Path(f"prod/replaced/admin-{before['admin']}.pem").exists()


def test_new_file_is_newer_although_the_clock_was_set_back(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    Path("prod/n1.node").write_bytes(dataclasses.replace(node("n1"), written=tomorrow).encode())
    kvorum("cluster renew prod")
    assert node("n1").written > tomorrow


def test_added_node_makes_every_file_join_and_keeps_edited_endpoints(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    edited = Path("prod/admin.env").read_text().replace("10.0.0.1", "dns:///kvorum.example")
    Path("prod/edited.env").write_text(edited)
    add_second_node()
    assert "initial_cluster" not in node("n1").options | node("n2").options
    assert node("n1").options["join"] == "10.0.0.2:7400"
    assert node("n2").options["join"] == "10.0.0.1:7400"
    assert "ENDPOINTS=10.0.0.1:7400,10.0.0.2:7400\n" in Path("prod/admin.env").read_text()
    assert Path("prod/edited.env").read_text() == edited


def test_directory_rebuilt_from_an_old_copy_of_the_first_file_cannot_create_a_cluster(kvorum):
    kvorum("cluster create prod n1=10.0.0.1")
    first = Path("prod/n1.node").read_bytes()
    add_second_node()
    second = Path("prod/n2.node").read_bytes()
    shutil.rmtree("prod")
    kvorum("cert ca --directory prod")
    Path("prod/n1.node").write_bytes(first)
    Path("prod/n2.node").write_bytes(second)
    kvorum("cluster renew prod")
    assert "initial_cluster" not in node("n1").options
    assert node("n1").options["join"] == "10.0.0.2:7400"
    assert node("n1").ca == Path("prod/ca.pem").read_text()
    assert serials().keys() == {"ca", "admin", "n1", "n2"}
    assert "10.0.0.2:7400" in Path("prod/admin.env").read_text()


def test_unusable_directory_is_rejected_before_a_renewal(kvorum):
    assert "has no files NAME.node" in kvorum("cluster renew prod", Exit.NOT_FOUND)
    kvorum("cluster create prod n1=10.0.0.1")
    kvorum("cluster create other n2=10.0.0.2")
    before = serials()
    shutil.copy("other/n2.node", "prod")
    assert "different clusters" in kvorum("cluster renew prod", Exit.REFUSED)
    shutil.copy("prod/n1.node", "prod/n2.node")
    assert "is the file of n1" in kvorum("cluster renew prod", Exit.REFUSED)
    Path("prod/n2.node").unlink()
    Path("prod/ca.key").unlink()
    assert "ca.key is missing" in kvorum("cluster renew prod", Exit.NOT_FOUND)
    assert serials() == before
