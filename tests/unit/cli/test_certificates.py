"""Tests for `kvorum cert`: certificate identities, trust, and protection of existing files."""

import json
import os
import ssl
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import pkcs12

from kvorum_cli.certificates import Certificate, make_ca, make_node, make_user, read_certificates
from kvorum_cli.commands.cert import describe_certificate
from kvorum_cli.commands.doctor import own_certificate_problems
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.main import run
from kvorum_proto.net.certificate_expiry import DAY_SECONDS
from kvorum_proto.net.certificate_names import Names, node_host
from kvorum_proto.net.tls import Tls, TlsFiles
from tests.kit.cluster import UNREACHABLE
from tests.kit.tls import handshake

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def tls_of(directory: Path, name: str, ca: Path | None = None) -> Tls:
    return Tls(
        TlsFiles(
            str(ca or directory / "ca.pem"),
            str(directory / f"{name}.pem"),
            str(directory / f"{name}.key"),
        )
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    make_ca(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    "host", ["db1.example.org", "10.0.0.7", "localhost", "::1", node_host("n1")]
)
def test_client_and_node_verify_each_other(directory: Path, host: str) -> None:
    make_node(directory, "n1", ["db1.example.org", "10.0.0.7"])
    make_user(directory, "ann")
    seen = handshake(tls_of(directory, "ann").client(), tls_of(directory, "n1").server(), host)
    assert seen.client == Names(user="ann")
    assert seen.node == Names(node="n1")


def test_nodes_authenticate_each_other(directory: Path) -> None:
    make_node(directory, "n1")
    make_node(directory, "N_2.b")
    contexts = tls_of(directory, "N_2.b").client(), tls_of(directory, "n1").server()
    assert handshake(*contexts, node_host("n1")).client == Names(node="N_2.b")


def test_certificate_from_other_ca_is_rejected(directory: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    make_ca(other)
    make_node(other, "n1")
    make_user(directory, "ann")
    with pytest.raises(ssl.SSLError):
        handshake(tls_of(directory, "ann").client(), tls_of(other, "n1").server(), "localhost")


@pytest.mark.parametrize("name", ["../ann", "Zoë Quinn", "ann@example.org", ".."])
def test_user_files_stay_in_directory_for_any_name(directory: Path, name: str) -> None:
    make_node(directory, "n1")
    files = make_user(directory, name).files
    assert files.certificate.resolve().parent == directory.resolve()
    contexts = tls_of(directory, files.stem).client(), tls_of(directory, "n1").server()
    assert handshake(*contexts, "localhost").client == Names(user=name)


def test_user_certificate_cannot_impersonate_node(directory: Path) -> None:
    make_user(directory, "ann")
    make_user(directory, "n1")
    with pytest.raises(ssl.SSLError):
        handshake(
            tls_of(directory, "ann").client(), tls_of(directory, "n1").server(), node_host("n1")
        )


def test_keys_are_private_and_certificates_world_readable(directory: Path) -> None:
    before = os.umask(0)
    try:
        make_node(directory, "n1")
    finally:
        os.umask(before)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    del modes[".gitignore"]
    assert modes == {"ca.pem": 0o644, "ca.key": 0o600, "n1.pem": 0o644, "n1.key": 0o600}


@pytest.mark.parametrize("name", ["ann.pem", "ann.key"])
def test_existing_file_is_overwritten_only_with_force(
    directory: Path, tmp_path: Path, name: str
) -> None:
    existing = tmp_path / "precious"
    existing.write_text("mine")
    (directory / name).symlink_to(existing)
    with pytest.raises(Stop, match=f"{name} exists: --force replaces it"):
        make_user(directory, "ann")
    assert sorted(path.name for path in directory.iterdir()) == sorted(
        [".gitignore", "ca.key", "ca.pem", name, "precious"]
    )
    make_user(directory, "ann", force=True)
    assert existing.read_text() == "mine"
    assert not (directory / name).is_symlink()


def test_reissued_certificate_keeps_hosts_unless_given(directory: Path) -> None:
    first = make_node(directory, "n1", ["db1"])
    again = make_node(directory, "n1", days=9, force=True)
    assert again.certificate.hosts == first.certificate.hosts
    second = make_node(directory, "n1", ["db2"], force=True)
    assert "db1" not in second.certificate.hosts
    assert Certificate.of(read_certificates(directory / "n1.pem")[0]) == second.certificate


def test_certificate_expiry_is_capped_by_ca(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ca = make_ca(tmp_path, days=30)
    assert run(["cert", "node", "n1", "--host", "db1", "--directory", str(tmp_path)]) == 0
    assert "certificate expires with" in capsys.readouterr().err
    assert Certificate.of(read_certificates(tmp_path / "n1.pem")[0]).ends == ca.certificate.ends


def test_ca_outside_validity_period_cannot_sign(tmp_path: Path) -> None:
    make_ca(tmp_path, days=30, now=LONG_AGO)
    with pytest.raises(Stop, match=r"ca\.pem expired on 2020-01-31: .*'kvorum cert ca --force"):
        make_node(tmp_path, "n1")
    with pytest.raises(Stop, match="check the clock of this machine"):
        make_node(tmp_path, "n1", now=LONG_AGO - timedelta(days=9))


def test_intermediate_ca_can_sign(tmp_path: Path) -> None:
    """The nodes trust only the root CA that signed the intermediate CA."""
    root_directory, directory = tmp_path / "root", tmp_path / "ours"
    make_ca(root_directory)
    make_ca(directory)
    (root,), (ours,) = (read_certificates(one / "ca.pem") for one in (root_directory, directory))
    root_key = serialization.load_pem_private_key((root_directory / "ca.key").read_bytes(), None)
    own_root = x509.CertificateBuilder(
        root.subject,
        root.subject,
        root.public_key(),
        root.serial_number,
        root.not_valid_before_utc,
        root.not_valid_after_utc,
    ).add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
    link = x509.CertificateBuilder(
        root.subject,
        ours.subject,
        ours.public_key(),
        ours.serial_number,
        ours.not_valid_before_utc,
        ours.not_valid_after_utc,
    ).add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    signed = [one.sign(root_key, hashes.SHA256()) for one in (own_root, link)]  # type: ignore[arg-type]
    pems = [one.public_bytes(serialization.Encoding.PEM) for one in signed]
    (root_directory / "ca.pem").write_bytes(pems[0])
    (directory / "ca.pem").write_bytes(pems[1] + pems[0])
    make_node(directory, "n1")
    make_user(directory, "ann")
    contexts = (
        tls_of(directory, "ann", root_directory / "ca.pem").client(),
        tls_of(directory, "n1", root_directory / "ca.pem").server(),
    )
    assert handshake(*contexts, "localhost").client == Names(user="ann")


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["node", "a" * 64], Exit.USAGE, "part must have 1 to 63 characters"),
        (["node", "a..b"], Exit.USAGE, "cannot be used in a certificate"),
        (["node", "x-"], Exit.USAGE, "'x-' is not a valid node name"),
        (["node", "ca", "--force"], Exit.USAGE, "the file of the CA"),
        (["client", "CA", "--force"], Exit.USAGE, "the file of the CA"),
        (["client", " ann"], Exit.USAGE, "is not a valid user name"),
        (["node", "n1", "--host", "db1:7400"], Exit.USAGE, "omit the port"),
        (["node", "n1", "--host", "db1,db2"], Exit.USAGE, "repeat --host for each host"),
        (["node", "n1", "--host", "10.0.0.300"], Exit.USAGE, "is not a valid host name or address"),
        (["node", "n1", "--host", node_host("n2")], Exit.USAGE, "is reserved for node names"),
        (["ca"], Exit.REFUSED, "invalidates all certificates of the old CA"),
        (["node", "n1", "--days", "0"], Exit.USAGE, "must be from 1 to"),
    ],
)
def test_invalid_arguments_fail_without_writing_files(
    directory: Path,
    arguments: list[str],
    code: Exit,
    message: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    before = sorted(directory.iterdir())
    assert run(["cert", *arguments, "--directory", str(directory)]) == code
    captured = capsys.readouterr()
    assert captured.out == ""
    assert message in captured.err
    assert sorted(directory.iterdir()) == before


def test_missing_or_invalid_ca_error_states_remedy(tmp_path: Path) -> None:
    with pytest.raises(Stop, match=r"create one with 'kvorum cert ca --directory .*'"):
        make_node(tmp_path, "n1")
    make_ca(tmp_path)
    (tmp_path / "ca.key").unlink()
    with pytest.raises(Stop, match="on the machine that has the CA key"):
        make_node(tmp_path, "n1")
    make_ca(tmp_path / "other")
    (tmp_path / "other" / "ca.key").rename(tmp_path / "ca.key")
    with pytest.raises(Stop, match="use a matching pair"):
        make_node(tmp_path, "n1")
    (tmp_path / "ca.key").write_text("nothing")
    with pytest.raises(Stop, match="no PEM key"):
        make_node(tmp_path, "n1")


def test_show_prints_identity_and_validity(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    created = make_node(directory, "n1", ["db1.example.org"], days=100)
    assert run(["cert", "show", str(directory / "n1.pem")]) == 0
    line = capsys.readouterr().out
    assert line.startswith(
        f"node n1, valid until {created.certificate.ends:%Y-%m-%d} (100 days), for"
    )
    assert "db1.example.org, localhost, 127.0.0.1, ::1; signed by kvorum-" in line
    assert run(["cert", "show", str(directory / "n1.pem"), "-o", "json"]) == 0
    (found,) = json.loads(capsys.readouterr().out)["certificates"]
    assert (found["kind"], found["name"], found["hosts"][0]) == ("node", "n1", "db1.example.org")
    assert datetime.fromisoformat(found["ends"]) == created.certificate.ends
    assert run(["cert", "show", str(directory / "n1.key")]) == Exit.REFUSED
    assert "contains a key and no certificate" in capsys.readouterr().err


def test_expired_certificate_is_described_as_expired(tmp_path: Path) -> None:
    ca = make_ca(tmp_path, now=LONG_AGO, days=10)
    assert (
        describe_certificate(ca.certificate) == f"CA {ca.certificate.name}, expired on 2020-01-11"
    )


def test_browser_option_writes_pkcs12_bundle(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    option = ["--directory", str(directory)]
    assert run(["cert", "client", "ann", "--browser", *option, "-o", "json"]) == 0
    created = json.loads(capsys.readouterr().out)
    path = Path(created["browser"])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    key, certificate, _ = pkcs12.load_key_and_certificates(
        path.read_bytes(), created["browser_password"].encode()
    )
    assert key is not None
    assert certificate == read_certificates(directory / "ann.pem")[0]
    assert certificate.public_key() == key.public_key()
    (directory / "ann.pem").unlink()
    (directory / "ann.key").unlink()
    assert run(["cert", "client", "ann", "--browser", *option]) == Exit.REFUSED
    assert run(["cert", "client", "ann", "--browser", "--force", *option]) == 0
    assert "ann.p12: import it into a browser with the password" in capsys.readouterr().out


def test_doctor_checks_client_certificate_expiry(directory: Path) -> None:
    expires_at = make_user(directory, "ann").certificate.ends.timestamp()
    path = directory / "ann.pem"

    def warnings_at(days: int) -> list[str]:
        found = own_certificate_problems(path, expires_at - days * DAY_SECONDS)
        assert all("'kvorum cert client ann --force'" in problem.remedy for problem in found)
        return [f"{problem.severity}: {problem.text}" for problem in found]

    assert warnings_at(31) == []
    assert warnings_at(20) == [f"warning: your certificate {path} expires in 20 days"]
    assert warnings_at(-1) == [f"critical: your certificate {path} has expired"]
    path.unlink()
    assert "cannot read" in own_certificate_problems(path, expires_at)[0].text


def test_doctor_with_24_hour_client_certificate_warns_only_when_overdue(directory: Path) -> None:
    created = make_user(directory, "ann", days=1)
    path, expires_at = created.files.certificate, created.certificate.ends.timestamp()
    assert own_certificate_problems(path, expires_at - 8 * 3600) == []
    assert own_certificate_problems(path, expires_at - 5 * 3600)[0].text.endswith(
        "expires in 5 hours"
    )


def test_replacing_a_certificate_prints_the_old_serial(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = make_user(directory, "ann").certificate.serial
    assert int(old, 16) == read_certificates(directory / "ann.pem")[0].serial_number
    assert run(["cert", "client", "ann", "--force", "--directory", str(directory)]) == 0
    assert f"kvorum cert revoke --serial {old}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("", Exit.USAGE, "either FILE or --serial"),
        ("{}/ca.pem --serial 01", Exit.USAGE, "either FILE or --serial"),
        ("--serial ann", Exit.USAGE, "'ann' is not a serial number"),
        ("{}/ca.pem", Exit.REFUSED, "is a CA"),
        ("{}/ca.key", Exit.REFUSED, "a key and no certificate"),
    ],
)
def test_revoke_with_invalid_arguments_fails_before_connecting(
    arguments: str, code: Exit, message: str, directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = [word.format(directory) for word in arguments.split()]
    assert run(["--endpoints", UNREACHABLE, "cert", "revoke", *argv]) == code
    assert message in capsys.readouterr().err


def test_output_shows_created_files_and_next_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    option = ["--directory", str(tmp_path / "my certs")]
    assert run(["cert", "ca", *option]) == 0
    assert f"kvorum cert node NAME --host HOST --directory '{tmp_path}/my certs'" in (
        capsys.readouterr().out
    )
    assert run(["cert", "client", "ann", *option]) == 0
    assert f"export KVORUM_TLS_KEY='{tmp_path}/my certs/ann.key'" in capsys.readouterr().out
    assert run(["cert", "client", "bob", *option, "-o", "json"]) == 0
    created = json.loads(capsys.readouterr().out)
    assert Path(created["certificate"]).read_bytes().startswith(b"-----BEGIN CERTIFICATE")
    assert Path(created["key"]).exists()
    assert created["ca"] == str(tmp_path / "my certs" / "ca.pem")
