"""Build TLS contexts from PEM files, and reload them when the files change.

``certificate_names`` describes how certificates identify nodes and users.
"""

import codecs
import os
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum_proto.net.certificate_names import NODE_SUFFIX
from kvorum_proto.text.quoting import printable

RELOAD_CHECK_SECONDS = 1.0
"""The minimum interval between checks for changed files."""

LOAD_ATTEMPTS = 3
"""The number of load attempts if the files change during loading."""

PROTOCOLS = ["kvorum/1", "h2", "http/1.1"]
"""The application protocols that a server accepts in the TLS handshake (ALPN), in order of
preference.

HTTP/2 (``h2``) precedes HTTP/1.1 because a proxy may offer both, and gRPC works only over HTTP/2.
"""

NODE_MARKER = "kvorum-node"
"""An ALPN name that a dialling node offers, so that its handshake does not wait behind those of
clients. The server never selects this name, and does not treat it as proof of identity.
"""

ANY_NODE = "*" + NODE_SUFFIX
"""An expected server name that accepts the certificate of any node of the cluster."""

NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST", "UNKNOWN_PROTOCOL")
"""The OpenSSL errors which mean that the peer did not respond with TLS."""

TLS_REQUIRED = "the node requires TLS"
TLS_NOT_SUPPORTED = "the node does not use TLS"
UNKNOWN_CA = "the certificate is signed by an unknown CA"
NOT_VALID_YET = "the certificate is not valid yet"
EXPIRED = "the certificate has expired"
WRONG_HOST = "the certificate is not valid for this host name"

WRONG_CERTIFICATES = {
    7: UNKNOWN_CA,
    9: NOT_VALID_YET,
    10: EXPIRED,
    18: UNKNOWN_CA,
    19: UNKNOWN_CA,
    20: UNKNOWN_CA,
    21: UNKNOWN_CA,
    26: "the certificate is not valid for server authentication",
    62: WRONG_HOST,
    64: WRONG_HOST,
}
"""Maps OpenSSL's certificate verification error codes to error messages for users."""


class TlsError(ValueError):
    """A certificate, key or CA is unusable. The message names the file and the remedy."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the PEM files.

    `ca` verifies peers; if empty, the system's CAs are used. `certificate` and `key` identify this
    program and are optional for a client.
    """

    ca: str = ""
    certificate: str = ""
    key: str = ""

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise TlsError("a TLS certificate requires its private key: give both files or neither")

    def paths(self) -> list[str]:
        return [path for path in (self.ca, self.certificate, self.key) if path]


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The contexts and PEM data from one version of the files."""

    client: ssl.SSLContext
    any_host: ssl.SSLContext | None = None
    server: ssl.SSLContext | None = None
    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)


class Tls:
    """Holds the client and server ``SSLContext``.

    If changed files are invalid, the previous contexts stay in use and ``warn`` is called once
    for each new error.
    """

    def __init__(
        self,
        files: TlsFiles,
        warn: Callable[[str], object] = lambda _: None,
        check: Callable[[ssl.SSLContext, ssl.SSLContext], None] | None = None,
    ) -> None:
        """Load `files`. Raise TlsError if one of them is unusable.

        ``check`` receives the client and server contexts and raises TlsError to reject them.
        """
        self.files = files
        self._warn = warn
        self._check = check
        self._warned = ""
        self._checked_at = time.monotonic()
        self._seen, self._loaded = self._load()

    def _load(self) -> tuple[list[tuple[int, int, int]], _Loaded]:
        """Return the files' ``_state`` and contents. Raise TlsError if a file is unusable."""
        files = self.files
        for _ in range(LOAD_ATTEMPTS):
            seen = _state(files)
            client = _context(files, ssl.PROTOCOL_TLS_CLIENT)
            if not files.certificate:
                return seen, _Loaded(client)
            any_host = _any_host_context(files)
            server = _context(files, ssl.PROTOCOL_TLS_SERVER)
            loaded = _Loaded(client, any_host, server, _read(files.certificate), _read(files.key))
            # Each step reads the files again, so the results match only if no file has changed.
            if _state(files) == seen:
                if self._check is not None:
                    self._check(any_host, server)
                return seen, loaded
        raise TlsError(
            f"cannot use {files.certificate}: the TLS files keep changing while they are being "
            "loaded; try again when the certificate, key and CA files are no longer being written"
        )

    def client(self) -> ssl.SSLContext:
        """Return the `SSLContext` for outgoing connections, which verifies the peer's host name."""
        self._reload_if_changed()
        return self._loaded.client

    def client_of_any_host(self) -> ssl.SSLContext:
        """Return an `SSLContext` for outgoing connections that does not check the peer's host name.
        The calling code must verify the name in the peer's certificate.
        """
        self._reload_if_changed()
        assert self._loaded.any_host is not None, "a node has a certificate"
        return self._loaded.any_host

    def server(self) -> ssl.SSLContext:
        """Return the `SSLContext` for accepting TLS connections.

        The context verifies a client certificate but does not require one, so that the node can
        reject a client without a certificate with a readable error.
        """
        self._reload_if_changed()
        assert self._loaded.server is not None, "a node has a certificate"
        return self._loaded.server

    def certificate_and_key(self) -> tuple[bytes, bytes]:
        """Return the certificate chain and the key in use, as PEM; empty if there are none."""
        self._reload_if_changed()
        return self._loaded.certificate, self._loaded.key

    def _reload_if_changed(self) -> None:
        now = time.monotonic()
        if now - self._checked_at < RELOAD_CHECK_SECONDS:
            return
        self._checked_at = now
        self.reload()

    def reload(self) -> str:
        """Load the files if they have changed. Return the reason if they are unusable, or ""."""
        try:
            if _state(self.files) != self._seen:
                self._seen, self._loaded = self._load()
            self._warned = ""
        except TlsError as error:  # the files may be only partly replaced
            if self._warned != str(error):
                self._warned = str(error)
                self._warn(str(error))
        return self._warned


class _ServerObject(ssl.SSLObject):
    """A server-side ``SSLObject`` that delays the error for a rejected client certificate.

    Without the delay, the event loop would close the connection before sending the TLS alert.
    """

    _verification_error: ssl.SSLCertVerificationError | None = None

    def do_handshake(self) -> None:
        """Continue the handshake. A certificate error is raised only by the next call."""
        if self._verification_error is not None:
            raise self._verification_error
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            self._verification_error = error
            raise ssl.SSLWantReadError from None


def reason_of(error: ssl.SSLError) -> str:
    """Describe a TLS error in one clause.

    >>> reason_of(ssl.SSLError(1, "[SSL: WRONG_VERSION_NUMBER] wrong version number"))
    'the node does not use TLS'
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        known = WRONG_CERTIFICATES.get(error.verify_code)
        return known or f"the certificate is not valid: {error.verify_message}"
    text = str(error)
    if any(reason in text for reason in NO_TLS):
        return TLS_NOT_SUPPORTED
    if "ALERT_CERTIFICATE_EXPIRED" in text:
        return "the remote side rejected our certificate: it has expired"
    if "ALERT_UNKNOWN_CA" in text or "ALERT_DECRYPT_ERROR" in text:
        return "the remote side rejected our certificate: its CA is not trusted"
    if "ALERT" in text and "CERTIFICATE" in text:
        return "the remote side rejected our certificate"
    return f"TLS failed: {error.reason or text}".lower().replace("tls", "TLS").replace("_", " ")


def _state(files: TlsFiles) -> list[tuple[int, int, int]]:
    """Return the inode, mtime and size of each file, to detect changes. Raise TlsError."""
    state = []
    for path in files.paths():
        try:
            found = os.stat(path)
        except OSError as error:
            raise TlsError(f"cannot read {printable(path)}: {error.strerror}") from None
        state.append((found.st_ino, found.st_mtime_ns, found.st_size))
    return state


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            # Python's `ssl` skips a byte order mark, but gRPC does not.
            return file.read().replace(codecs.BOM_UTF8, b"")
    except OSError as error:
        raise TlsError(f"cannot read {printable(path)}: {error.strerror}") from None


def _context(files: TlsFiles, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A client offers only the frame protocol, which is the first one.
    context.set_alpn_protocols(PROTOCOLS if protocol is ssl.PROTOCOL_TLS_SERVER else PROTOCOLS[:1])
    if files.certificate:
        try:
            context.load_cert_chain(files.certificate, files.key, password=_no_password)
        except ssl.SSLError as error:
            reason = (
                "the key does not match the certificate"
                if "MISMATCH" in str(error)
                else "both must be PEM files"
            )
            raise TlsError(f"cannot use {files.certificate} with {files.key}: {reason}") from None
        except OSError as error:
            raise TlsError(f"cannot read {files.certificate}: {error.strerror}") from None
    try:
        if files.ca:
            context.load_verify_locations(files.ca)
            # Accept an intermediate CA as a trust anchor. Otherwise the file would have to contain
            # the root CA, and every other CA under that root would be trusted too.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        elif protocol is ssl.PROTOCOL_TLS_CLIENT:
            context.load_default_certs()
    except (ssl.SSLError, OSError) as error:
        reason = "it is not a PEM file" if isinstance(error, ssl.SSLError) else str(error.strerror)
        raise TlsError(f"cannot use {files.ca} as CA: {reason}") from None
    if protocol is ssl.PROTOCOL_TLS_SERVER and files.ca:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.sslobject_class = _ServerObject
    return context


def _any_host_context(files: TlsFiles) -> ssl.SSLContext:
    context = _context(files, ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_alpn_protocols([PROTOCOLS[0], NODE_MARKER])
    return context


def _no_password() -> str:
    raise TlsError("the private key is password-protected: use an unencrypted key")
