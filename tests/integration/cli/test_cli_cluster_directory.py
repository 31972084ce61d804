"""A node from ``kvorum cluster create``, and the commands that accept its ``--directory``."""

import json
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from kvorum_proto.files.node_file import NodeFile
from kvorum_server.config.loading import flag_of
from tests.kit.cluster import NodeProcess, loopback

pytestmark = pytest.mark.slow


def credentials(user, directory="prod"):
    files = f"--tls-certificate {directory}/{user}.pem --tls-key {directory}/{user}.key"
    return f"--tls-ca {directory}/ca.pem {files}"


@pytest.fixture
def kvorum(tmp_path, monkeypatch, capsys):
    """Start one node in the zone "a", and return a function that runs a command on it."""
    monkeypatch.chdir(tmp_path)
    (location,) = loopback(1)

    def run_line(line, code=Exit.OK, login=None):
        capsys.readouterr()
        connection = f"--endpoints {location.address} --timeout 60 {login or credentials('admin')}"
        assert run(f"{connection} {line}".split()) == code, capsys.readouterr()
        return "".join(capsys.readouterr())

    assert run(["cluster", "create", "prod", f"n1={location.address}", "--zone=n1=a"]) == Exit.OK
    options = NodeFile.read(Path("prod/n1.node")).options
    flags = [f"{flag_of(name)}={value}" for name, value in options.items()]
    node = NodeProcess(
        "n1", location, tmp_path, flags + credentials("n1", tmp_path / "prod").split()
    )
    node.start()
    try:
        yield run_line
    finally:
        node.end()


def test_auth_is_enabled_from_the_first_request_as_auth_enable_would(kvorum):
    kvorum("cert client eve --directory prod")
    assert "not a user" in kvorum("put key value", Exit.REFUSED, credentials("eve"))
    accounts = kvorum("role list -o json"), kvorum("user list -o json")
    kvorum("auth enable --admin admin")
    assert (kvorum("role list -o json"), kvorum("user list -o json")) == accounts
    Path("password").write_text("a long password")
    kvorum("user passwd admin --new-password-file password")
    kvorum("put key value", login=f"{credentials('eve')} --user admin --password-file password")


def test_rejected_addition_changes_neither_the_cluster_nor_the_directory(kvorum):
    kvorum("user add billing --prefix billing/ --new-certificate --directory prod")
    kvorum("cluster create other n1=127.0.0.1")
    members, files = kvorum("member list"), set(Path().rglob("*.node"))
    for arguments, code, message in [
        ("n2 127.0.0.2:7400 --directory prod", Exit.USAGE, "give --zone for n2"),
        ("n2 127.0.0.2:7400 --zone b", Exit.USAGE, "--zone requires --directory"),
        ("n2 0.0.0.0:7400 --zone b --directory prod", Exit.USAGE, "others can reach n2"),
        ("billing 127.0.0.2:7400 --zone b --directory prod", Exit.REFUSED, "of the user billing"),
        ("n1 127.0.0.2:7400 --zone b --directory prod", Exit.REFUSED, "a member already"),
        ("n2 127.0.0.2:7400 --zone b --directory other", Exit.REFUSED, "other/admin.env"),
        ("n2 127.0.0.2:7400 --zone b --directory typo", Exit.NOT_FOUND, "no files NAME.node"),
    ]:
        assert message in kvorum(f"member add {arguments}", code)
    kvorum("user add mail --new-certificate --directory other", Exit.REFUSED)
    assert "as --directory" in kvorum("user add mail --new-certificate", Exit.NOT_FOUND)
    assert (kvorum("member list"), set(Path().rglob("*.node"))) == (members, files)
    assert "initial_cluster" in NodeFile.read(Path("prod/n1.node")).options


def test_replacement_joins_through_the_old_node_and_clients_get_the_new_one(kvorum):
    old = NodeFile.read(Path("prod/n1.node")).endpoints
    (new,) = loopback(1)
    line = f"member replace n1 n2 {new.address} --zone b --directory prod -o json"
    assert json.loads(kvorum(line))["updated"] == ["prod/admin.env", "prod/n1.node"]
    options = NodeFile.read(Path("prod/n2.node")).options
    assert (options["join"], options["zone"]) == (old, "b")
    # The command still connects to the old endpoint, as in a shell that has loaded the old file.
    kvorum("user add billing --new-certificate --directory prod")
    assert f"KVORUM_ENDPOINTS={new.address}\n" in Path("prod/billing.env").read_text()


def test_revocation_after_a_renewal_names_the_certificate_that_is_still_in_use(kvorum):
    kvorum("user add dan --new-certificate --directory prod")
    kvorum("cluster renew prod")
    (old,) = Path("prod/replaced").glob("dan-*.pem")
    assert f"run 'kvorum cert revoke {old}'" in kvorum("cert revoke prod/dan.pem")
    kvorum(f"cert revoke {old}")
