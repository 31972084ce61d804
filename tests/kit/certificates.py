"""A certificate authority for tests, and certificates of nodes and users that it signs."""

import datetime
import ipaddress
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum_proto.net.certificate_names import node_host
from kvorum_proto.net.tls import TlsFiles

DAY = datetime.timedelta(days=1)
HERE = ("localhost", "127.0.0.1")
CA_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


class Authority:
    """A CA whose files are in a directory; ``ca`` is the path of its certificate.

    With ``parent`` it is an intermediate CA, and each file that it issues includes its certificate.
    """

    def __init__(
        self, directory: Path, name: str = "Test CA", parent: Authority | None = None
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name(name)
        signer = parent or self
        certificate = (
            _begin(self._name, signer, self._key.public_key())
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(CA_USAGE, critical=True)
            .sign(signer._key, hashes.SHA256())
        )
        self.ca = str(directory / "ca.pem")
        Path(self.ca).write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        self._chain = Path(self.ca).read_bytes() if parent else b""

    def node(
        self, name: str, hosts: Sequence[str] = HERE, *, file: str = "", days: int = 90
    ) -> TlsFiles:
        """Issue a node certificate for `hosts`. It is already expired if `days` is negative."""
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self.issue(file or name, name, [*hosts, node_host(name)], usages, days)

    def server(self, *hosts: str) -> TlsFiles:
        """Issue a certificate for a server that is not a node."""
        return self.issue(hosts[0], hosts[0], hosts, [ExtendedKeyUsageOID.SERVER_AUTH], 90)

    def user(self, name: str, *, days: int = 90) -> TlsFiles:
        """Issue a client certificate for the user `name`."""
        return self.issue(f"user-{name}", name, [], [ExtendedKeyUsageOID.CLIENT_AUTH], days)

    def workload(self, file: str, *names: str) -> TlsFiles:
        """Return a client certificate with only these URIs or DNS names, and no common name."""
        return self.issue(file, "", names, [ExtendedKeyUsageOID.CLIENT_AUTH], 90)

    def issue(
        self,
        file: str,
        name: str,
        hosts: Sequence[str],
        usages: list[x509.ObjectIdentifier],
        days: int,
    ) -> TlsFiles:
        """Write `file`.pem and `file`.key, with the common name `name` and only these `hosts`."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _begin(_name(name), self, key.public_key(), days).add_extension(
            x509.ExtendedKeyUsage(usages), critical=False
        )
        if hosts:
            names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
            builder = builder.add_extension(names, critical=not name)
        certificate = builder.sign(self._key, hashes.SHA256())
        files = TlsFiles(
            ca=self.ca,
            certificate=str(self._directory / f"{file}.pem"),
            key=str(self._directory / f"{file}.key"),
        )
        Path(files.key).write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        own = certificate.public_bytes(serialization.Encoding.PEM)
        Path(files.certificate).write_bytes(own + self._chain)
        return files


def _begin(
    subject: x509.Name, issuer: Authority, key: ec.EllipticCurvePublicKey, days: int = 90
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    # `ssl.create_default_context` requires key identifiers and `CA_USAGE`.
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer._key.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer._name)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - (1 + abs(days)) * DAY)
        .not_valid_after(now + days * DAY)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(issuer_key, critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)] if text else [])


def _general_name(host: str) -> x509.GeneralName:
    if "://" in host:
        return x509.UniformResourceIdentifier(host)
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
