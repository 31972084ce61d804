"""Create and read the CA, node and user certificates, stored as PEM files in one directory.

``ca.pem`` is public; ``ca.key`` stays on the machine that issues certificates. See
``kvorum_proto/net/tls.py`` for how certificates identify nodes and users. An external CA also
works: ``ca.pem`` may contain several certificates, and the one that matches ``ca.key`` signs. The
intermediate certificates are appended to each issued certificate file.

Import this module lazily: it requires ``cryptography``, which the extra ``cert`` installs.
"""

import os
import re
import secrets
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import open_input
from kvorum_cli.settings import CA_DAYS_DEFAULT, CERTIFICATES_DEFAULT, DAYS_DEFAULT
from kvorum_cli.signals import deferring_signals
from kvorum_proto.files.git_ignore import make_ignored
from kvorum_proto.files.staged_file import staged_file, write_durably
from kvorum_proto.files.user_files import STANDARD_STREAM
from kvorum_proto.net.certificate_names import NODE_SUFFIX, format_serial, node_host
from kvorum_proto.text.quoting import as_typed

BACKDATED = timedelta(minutes=5)
"""How long before its creation a new certificate becomes valid, to tolerate clock skew."""
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""Included in every node certificate, so that operators can connect from the node's machine."""
CA_NAME = "ca"
USER_NAME_BYTES_MAX = 64

_NODE_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?")
_HOST_NAME = re.compile(
    r"(\*\.)?([A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.)*[A-Za-z0-9_-]{1,63}"
)

SigningKey = (
    ec.EllipticCurvePrivateKey
    | rsa.RSAPrivateKey
    | ed25519.Ed25519PrivateKey
    | ed448.Ed448PrivateKey
)


@dataclass(frozen=True, slots=True)
class Certificate:
    """The fields of a certificate that the CLI displays."""

    kind: str
    """``ca``, ``node``, ``user`` or ``other``."""
    name: str
    hosts: tuple[str, ...]
    """The host names and addresses that clients may use to connect to the node."""
    issuer: str
    begins: datetime
    ends: datetime
    serial: str

    @classmethod
    def parse(cls, pem: str, source: Path) -> Certificate:
        return cls.of(_parse_certificates(pem.encode(), source)[0])

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Certificate:
        names = _alternative_names(certificate)
        node = next((name for name in names if name.endswith(NODE_SUFFIX)), "")
        common_name = _common_name(certificate.subject)
        if _is_ca(certificate):
            kind = "ca"
            name = common_name or certificate.subject.rfc4514_string()
        elif node:
            kind = "node"
            name = node.removesuffix(NODE_SUFFIX)
        else:
            kind = "user" if common_name else "other"
            name = common_name
        return cls(
            kind,
            name,
            tuple(host for host in names if host != node),
            _common_name(certificate.issuer) or certificate.issuer.rfc4514_string(),
            certificate.not_valid_before_utc,
            certificate.not_valid_after_utc,
            format_serial(certificate.serial_number),
        )


@dataclass(frozen=True, slots=True)
class Files:
    """The paths of a certificate, its private key, its CA certificate and its PKCS #12 bundle."""

    directory: Path
    stem: str

    @property
    def certificate(self) -> Path:
        return self.directory / f"{self.stem}.pem"

    @property
    def key(self) -> Path:
        return self.directory / f"{self.stem}.key"

    @property
    def browser(self) -> Path:
        return self.directory / f"{self.stem}.p12"

    @property
    def ca(self) -> Path:
        return self.directory / f"{CA_NAME}.pem"


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    certificate: Certificate
    files: Files
    replaced: Certificate | None = None
    """The certificate that the file contained before, if any."""


@dataclass(frozen=True, slots=True)
class _Authority:
    """A signing CA: its certificate, its key and the intermediate certificates (`links`)."""

    certificate: x509.Certificate
    key: SigningKey
    links: tuple[x509.Certificate, ...]


# --- Issuing ---


def make_ca(
    directory: Path,
    *,
    days: int = CA_DAYS_DEFAULT,
    force: bool = False,
    now: datetime | None = None,
) -> IssuedCertificate:
    """Create a CA in `directory`, creating the directory if needed. Raise Stop on failure."""
    files = _target_files(directory, CA_NAME, force=force)
    try:
        make_ignored(directory)
    except OSError as error:
        raise Stop(Exit.REFUSED, f"cannot create {directory}: {error.strerror}") from None
    key = ec.generate_private_key(ec.SECP256R1())
    serial = x509.random_serial_number()
    # Use a unique name, because programs that trust several CAs distinguish them by name.
    subject = _subject(f"kvorum-{serial % (1 << 32):08x}")
    now = now or datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), serial)
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _write(files, key, [certificate], force=force)


def make_node(
    directory: Path,
    name: str,
    hosts: Sequence[str] = (),
    *,
    days: int = DAYS_DEFAULT,
    force: bool = False,
    now: datetime | None = None,
) -> IssuedCertificate:
    """Issue a node certificate that is valid for `hosts`. Raise Stop on failure.

    With `force` and no `hosts`, the hosts of the replaced certificate are reused.
    """
    check_node_name(name)
    if force and not hosts:
        hosts = hosts_in(directory / f"{name}.pem")
    names = dict.fromkeys(map(_alternative_name, (*hosts, *LOCAL_HOSTS)))
    return _make(
        _leaf_files(directory, name, force=force),
        name,
        [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH],
        x509.SubjectAlternativeName([x509.DNSName(node_host(name)), *names]),
        days=days,
        force=force,
        now=now,
    )


def make_user(
    directory: Path,
    name: str,
    *,
    days: int = DAYS_DEFAULT,
    force: bool = False,
    now: datetime | None = None,
) -> IssuedCertificate:
    files = _user_files(directory, name, force=force)
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    return _make(files, name, usages, None, days=days, force=force, now=now)


def check_new_user(directory: Path, name: str) -> None:
    """Raise Stop if `make_user` would fail, without writing a file."""
    files = _user_files(directory, name, force=True)
    check_authority(directory)
    if path := _first_existing(files):
        raise Stop(
            Exit.REFUSED,
            f"{path} exists; to keep that certificate, pass --certificate instead of "
            "--new-certificate, or choose another name",
        )


def check_authority(directory: Path) -> None:
    """Raise Stop unless certificates can be issued in `directory`."""
    _authority(directory, datetime.now(UTC))
    if not os.access(directory, os.W_OK):
        raise Stop(Exit.REFUSED, f"cannot write to {directory}; correct its permissions")


def _user_files(directory: Path, name: str, *, force: bool) -> Files:
    fits = 0 < len(name.encode(errors="replace")) <= USER_NAME_BYTES_MAX
    if not fits or not name.isprintable() or name.strip() != name:
        raise Stop(
            Exit.USAGE,
            f"{name!r} is not a valid user name: use 1 to {USER_NAME_BYTES_MAX} bytes, without "
            "leading or trailing spaces",
        )
    return _leaf_files(directory, stem_of(name), force=force)


def stem_of(name: str) -> str:
    return re.sub("[/:]", "_", name)


def make_browser_file(files: Files) -> str:
    """Write a PKCS #12 bundle for browsers and return its password. Raise Stop on failure."""
    password = secrets.token_urlsafe(9)
    key = serialization.load_pem_private_key(_read(files.key), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "the key was just generated"
    own, *links = read_certificates(files.certificate)
    content = pkcs12.serialize_key_and_certificates(
        files.stem.encode(),
        key,
        own,
        links,
        serialization.BestAvailableEncryption(password.encode()),
    )
    try:
        with deferring_signals():
            write_durably(files.browser, content)
    except OSError as error:
        raise Stop(Exit.REFUSED, f"cannot write {files.browser}: {error.strerror}") from None
    return password


def check_node_name(name: str) -> None:
    """Raise Stop unless `name` is valid both as a node name and in a certificate."""
    if not _NODE_NAME.fullmatch(name):
        raise Stop(
            Exit.USAGE,
            f"{name!r} is not a valid node name; it must be 1 to 64 letters, digits, dots, dashes "
            "and underscores, with a letter or digit at both ends",
        )
    if not all(0 < len(label) < 64 for label in name.split(".")):
        raise Stop(
            Exit.USAGE,
            f"{name!r} cannot be used in a certificate: each dot-separated part must have 1 to 63 "
            "characters; choose another node name",
        )


def is_valid_host(host: str) -> bool:
    try:
        _alternative_name(host)
    except Stop:
        return False
    return True


def _make(
    files: Files,
    name: str,
    usages: Sequence[x509.ObjectIdentifier],
    names: x509.SubjectAlternativeName | None,
    *,
    days: int,
    force: bool,
    now: datetime | None,
) -> IssuedCertificate:
    key = ec.generate_private_key(ec.SECP256R1())
    now = now or datetime.now(UTC)
    ca = _authority(files.directory, now)
    builder = (
        x509.CertificateBuilder(
            ca.certificate.subject,
            _subject(name),
            key.public_key(),
            x509.random_serial_number(),
        )
        .not_valid_before(now - BACKDATED)
        .not_valid_after(min(now + timedelta(days=days), ca.certificate.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(_authority_identifier(ca.certificate), critical=False)
    )
    if names is not None:
        builder = builder.add_extension(names, critical=False)
    # Ed25519 and Ed448 keys do not accept a hash algorithm.
    has_digest = isinstance(ca.key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
    certificate = builder.sign(ca.key, hashes.SHA256() if has_digest else None)
    return _write(files, key, [certificate, *ca.links], force=force)


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _authority_identifier(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    try:
        known = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        known = x509.SubjectKeyIdentifier.from_public_key(issuer.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(known)


def _alternative_name(host: str) -> x509.GeneralName:
    """Convert a host name or address to a subject alternative name. Raise Stop if invalid."""
    bare = host.removeprefix("[").removesuffix("]")
    with suppress(ValueError):
        return x509.IPAddress(ip_address(bare))
    try:
        name = bare.removesuffix(".").encode("idna").decode()
    except UnicodeError:  # a label is empty or longer than 63 characters
        name = ""
    # A name that ends with a number is a mistyped IP address.
    if not _HOST_NAME.fullmatch(name) or name.rpartition(".")[2].isdigit():
        raise Stop(
            Exit.USAGE,
            f"{host!r} is not a valid host name or address; omit the port, and repeat --host for "
            "each host",
        )
    if f".{name}".endswith(NODE_SUFFIX):
        raise Stop(
            Exit.USAGE,
            f"{host!r} is reserved for node names, as is the whole domain {NODE_SUFFIX}: choose "
            "another host",
        )
    return x509.DNSName(name)


def _authority(directory: Path, now: datetime) -> _Authority:
    """Load and validate the CA in `directory`. Raise Stop if it cannot sign."""
    path = directory / f"{CA_NAME}.pem"
    key_path = directory / f"{CA_NAME}.key"
    option = (
        "" if directory == Path(CERTIFICATES_DEFAULT) else f" --directory {as_typed(directory)}"
    )
    if not path.exists():
        raise Stop(
            Exit.NOT_FOUND,
            f"there is no CA in {directory}: create one with 'kvorum cert ca{option}'",
        )
    if not key_path.exists():
        raise Stop(
            Exit.NOT_FOUND,
            f"{key_path} is missing: issue certificates on the machine that has the CA key",
        )
    known = read_certificates(path)
    try:
        key = serialization.load_pem_private_key(_read(key_path), None)
    except TypeError:
        raise Stop(
            Exit.REFUSED, f"{key_path} is password-protected: use an unencrypted copy"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise Stop(Exit.REFUSED, f"{key_path} contains no PEM key") from None
    if not isinstance(key, SigningKey):
        raise Stop(Exit.REFUSED, f"{key_path} contains a key that cannot sign certificates")
    own = [certificate for certificate in known if certificate.public_key() == key.public_key()]
    if not own:
        raise Stop(Exit.REFUSED, f"{key_path} is not the key of {path}: use a matching pair")
    if not _is_ca(own[0]):
        raise Stop(Exit.REFUSED, f"{path} is not a CA certificate, so it cannot sign others")
    if own[0].not_valid_after_utc <= now:
        raise Stop(
            Exit.REFUSED,
            f"{path} expired on {day(own[0].not_valid_after_utc)}: create a new CA with 'kvorum "
            f"cert ca --force{option}', then reissue all node and user certificates",
        )
    if own[0].not_valid_before_utc > now:
        raise Stop(
            Exit.REFUSED,
            f"{path} is not valid until {day(own[0].not_valid_before_utc)}: check the clock of "
            "this machine",
        )
    links = tuple(certificate for certificate in known if certificate.issuer != certificate.subject)
    return _Authority(own[0], key, links)


# --- Reading ---


def read_certificates(path: Path) -> list[x509.Certificate]:
    return _parse_certificates(_read(path), path)


def chain_text(path: Path) -> str:
    """Return the certificates in `path` as PEM, without any key that the file also contains."""
    return _pem(read_certificates(path)).decode()


def key_text(path: Path) -> str:
    return _read(path).decode(errors="replace")


def _pem(chain: Sequence[x509.Certificate]) -> bytes:
    return b"".join(link.public_bytes(serialization.Encoding.PEM) for link in chain)


def _parse_certificates(content: bytes, path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        what = "a key and no certificate" if b"PRIVATE KEY" in content else "no PEM certificate"
        raise Stop(
            Exit.REFUSED,
            f"cannot load a certificate: the file {path} contains {what}; give a certificate file "
            "in PEM format",
        ) from None


def hosts_in(path: Path) -> tuple[str, ...]:
    found = certificate_in(path)
    return () if found is None else found.hosts


def certificate_in(path: Path) -> Certificate | None:
    try:
        return Certificate.of(read_certificates(path)[0])
    except Stop:
        return None


def day(time: datetime) -> str:
    return time.strftime("%Y-%m-%d")


def _read(path: Path) -> bytes:
    if path == STANDARD_STREAM:
        with open_input(path) as opened:
            return opened.read()
    try:
        return path.read_bytes()
    except OSError as error:
        raise Stop(Exit.REFUSED, f"cannot read {path}: {error.strerror}") from None


def _common_name(name: x509.Name) -> str:
    return next(
        (str(attribute.value) for attribute in name.get_attributes_for_oid(NameOID.COMMON_NAME)), ""
    )


def _is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _alternative_names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


# --- Writing ---


def _target_files(directory: Path, stem: str, *, force: bool) -> Files:
    files = Files(directory, stem)
    if not force and (path := _first_existing(files)):
        raise _exists(path)
    return files


def _first_existing(files: Files) -> Path | None:
    return next(filter(os.path.lexists, (files.certificate, files.key, files.browser)), None)


def _leaf_files(directory: Path, name: str, *, force: bool) -> Files:
    if name.lower() == CA_NAME:
        raise Stop(
            Exit.USAGE,
            f"{name}.pem is the file of the CA certificate and cannot be used for another one: "
            "choose another name",
        )
    return _target_files(directory, name, force=force)


def _exists(path: Path) -> Stop:
    consequence = (
        ", which invalidates all certificates of the old CA" if path.stem == CA_NAME else ""
    )
    return Stop(Exit.REFUSED, f"{path} exists: --force replaces it{consequence}")


def _write(
    files: Files, key: ec.EllipticCurvePrivateKey, chain: Sequence[x509.Certificate], *, force: bool
) -> IssuedCertificate:
    """Write both the key and the certificate, or neither. Symlinks are replaced, not followed."""
    secret = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    public = _pem(chain)
    replaced = certificate_in(files.certificate) if files.certificate.is_file() else None
    try:
        with deferring_signals(), ExitStack() as undo:
            if not force:
                # Reserve both names, so that a concurrent command cannot write them too.
                for path in (files.key, files.certificate):
                    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
                    undo.callback(path.unlink, missing_ok=True)
            with (
                staged_file(files.certificate, files.directory, _publish_readable) as certificate,
                staged_file(files.key, files.directory, os.replace) as key_file,
            ):
                # The key is renamed first. Flush the certificate before that rename, so that a full
                # disk cannot leave the new key with the old certificate.
                certificate.write(public)
                certificate.flush()
                key_file.write(secret)
            undo.pop_all()
    except FileExistsError as error:
        raise _exists(Path(error.filename)) from None
    except OSError as error:
        path = error.filename2 or error.filename or files.directory
        raise Stop(Exit.REFUSED, f"cannot write {path}: {error.strerror}") from None
    return IssuedCertificate(Certificate.of(chain[0]), files, replaced)


def _publish_readable(staged: Path, path: Path) -> None:
    staged.chmod(0o644)
    staged.replace(path)
