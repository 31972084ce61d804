"""A node validates its TLS files and options at startup and on reload."""

from pathlib import Path

import pytest

from kvorum_proto.net import tls as module
from kvorum_proto.net.tls import TlsFiles
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from kvorum_server.transport.node_tls import open_tls
from tests.kit.certificates import Authority


def startup_error(files: TlsFiles) -> str:
    """Return the startup error of node n1, or an empty string."""
    config = Config(tls_ca=files.ca, tls_certificate=files.certificate, tls_key=files.key)
    try:
        assert open_tls(config, print) is not None
    except ConfigError as error:
        return str(error)
    return ""


def test_a_node_checks_its_own_files(tmp_path: Path) -> None:
    ours, other = Authority(tmp_path / "ours"), Authority(tmp_path / "other", "Another CA")
    good = ours.node("n1")
    assert startup_error(good) == ""
    assert "is not the certificate of n1: it needs the DNS name n1.node" in startup_error(
        ours.node("n2")
    )
    assert "the certificate has expired" in startup_error(ours.node("n1", file="old", days=-1))
    mixed = TlsFiles(other.ca, good.certificate, good.key)
    assert "when verifying it against" in startup_error(mixed)
    assert "the certificate is signed by an unknown CA" in startup_error(mixed)
    assert "cannot read" in startup_error(
        TlsFiles(ours.ca, good.certificate, str(tmp_path / "none.key"))
    )
    assert "the key does not match the certificate" in startup_error(
        TlsFiles(ours.ca, good.certificate, ours.node("n2").key)
    )
    assert "unset the environment variable" in startup_error(ours.user("ann"))
    assert startup_error(ours.server("localhost")), "a server-only certificate cannot dial peers"


def test_invalid_renewed_certificate_is_not_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "RELOAD_CHECK_SECONDS", 0.0)
    ours, warnings = Authority(tmp_path), list[str]()
    files = ours.node("n1")
    config = Config(tls_ca=files.ca, tls_certificate=files.certificate, tls_key=files.key)
    tls = open_tls(config, warnings.append)
    assert tls is not None
    before = tls.server()
    ours.node("n2", file="n1")
    assert tls.server() is tls.server() is before
    (warning,) = warnings
    assert "is not the certificate of n1" in warning
    ours.node("n1")
    assert tls.server() is not before


def test_without_the_options_there_is_no_tls() -> None:
    assert open_tls(Config(), print) is None


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--tls-certificate", "a"], "also set tls_key and tls_ca"),
        (["--tls-ca", "a"], "also set tls_certificate and tls_key"),
        (["--tls-plain", "accepted"], "tls_plain requires TLS"),
        (["--tls-client-certificates", "optional"], "tls_client_certificates requires TLS"),
        (["--tls-plain", "sometimes"], "must be refused or accepted"),
    ],
)
def test_incompatible_tls_options_are_rejected(flags: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(flags, {})


def test_certificate_of_two_nodes_is_rejected_with_that_reason(tmp_path: Path) -> None:
    files = Authority(tmp_path).node("n1", ["n2.node.kvorum.internal"])
    assert "has the DNS names of several nodes" in startup_error(files)
