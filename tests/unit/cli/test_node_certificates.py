"""The validity that a node reports for its certificates."""

from pathlib import Path

import pytest

from kvorum_cli.certificates import IssuedCertificate, make_ca, make_node
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_server.node.certificates import Certificates, Validity


def certificates(node: IssuedCertificate, ca: Path) -> Certificates:
    return Certificates(Tls(TlsFiles(str(ca), str(node.files.certificate), str(node.files.key))))


def test_validity_is_that_of_certificate_and_ca(tmp_path: Path) -> None:
    ca = make_ca(tmp_path, days=100).certificate
    created = make_node(tmp_path, "n1", days=10)
    times = (created.certificate.begins, created.certificate.ends, ca.begins, ca.ends)
    expected = Validity(created.certificate.serial, *(time.timestamp() for time in times))
    assert certificates(created, created.files.ca).validity() == expected


def test_validity_during_half_finished_renewal_is_that_of_certificate_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_proto.net.tls.RELOAD_CHECK_SECONDS", 0.0)
    make_ca(tmp_path)
    old = make_node(tmp_path, "n1", days=10)
    old_key, reported = old.files.key.read_bytes(), certificates(old, old.files.ca)
    new = make_node(tmp_path, "n1", days=20, force=True)
    new_key = new.files.key.read_bytes()
    new.files.key.write_bytes(old_key)
    assert reported.validity().ends == old.certificate.ends.timestamp()
    new.files.key.write_bytes(new_key)
    assert reported.validity().ends == new.certificate.ends.timestamp()
    new.files.ca.write_text("half")
    assert reported.validity().ends == new.certificate.ends.timestamp()
    new.files.ca.unlink()
    assert reported.validity().ends == new.certificate.ends.timestamp()


def test_validity_with_several_cas_uses_issuing_ca(tmp_path: Path) -> None:
    """During a CA rotation, the file contains both CAs."""
    old, new = make_ca(tmp_path / "old", days=5), make_ca(tmp_path / "new", days=500)
    both = tmp_path / "both.pem"
    both.write_bytes(old.files.certificate.read_bytes() + new.files.certificate.read_bytes())
    validity = certificates(make_node(tmp_path / "new", "n1"), both).validity()
    assert validity.ca_ends == new.certificate.ends.timestamp()


def test_node_without_tls_reports_empty_validity() -> None:
    assert Certificates(None).validity() == Validity()
