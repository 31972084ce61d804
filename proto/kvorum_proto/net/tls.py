"""TLS for our programs: from PEM files to contexts, read again when the files have changed.

The certificate of a node has a DNS name made of the node's own (``certificate_names``); no other
certificate opens a stream between nodes. Any other one is a user's, whose name is its common name.
"""

import os
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum_proto.net.certificate_names import NODE_SUFFIX

LOOK_SECONDS = 1.0
"""Between two looks at whether the files have changed."""

LOAD_ATTEMPTS = 3
"""How often the files are loaded if they change during loading."""

PROTOCOLS = ["kvorum/1", "http/1.1", "h2"]
"""By ALPN, as nodes prefer them. Browsers offer HTTP/2 as well, and only gRPC speaks it here."""

ANY_NODE = "*" + NODE_SUFFIX
"""In place of a host's name: the certificate of any node will do."""

NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST", "UNKNOWN_PROTOCOL")
"""With which OpenSSL reports that the other side has answered something else."""

WANTS_TLS = "it wants TLS"
SPEAKS_NO_TLS = "it speaks no TLS"
UNKNOWN_CA = "the certificate is of an unknown CA"
NOT_VALID_YET = "the certificate is not valid yet"
EXPIRED = "the certificate has expired"
WRONG_HOST = "the certificate is not for this host"

WRONG_CERTIFICATES = {
    7: UNKNOWN_CA,
    9: NOT_VALID_YET,
    10: EXPIRED,
    18: UNKNOWN_CA,
    19: UNKNOWN_CA,
    20: UNKNOWN_CA,
    21: UNKNOWN_CA,
    26: "the certificate is not for servers",
    62: WRONG_HOST,
    64: WRONG_HOST,
}
"""By the codes with which OpenSSL ends the check of one."""


class TlsError(ValueError):
    """Certificate, key or CA cannot be used; one line that names the file and the remedy."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of PEM files. ``ca`` has the certificates that others are judged by, none: those of the
    system. ``certificate`` and ``key`` say who this program is; a client may do without.
    """

    ca: str = ""
    certificate: str = ""
    key: str = ""

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise TlsError("a certificate and its key belong together: give both files or none")

    def paths(self) -> list[str]:
        """Those that there are."""
        return [path for path in (self.ca, self.certificate, self.key) if path]


@dataclass(frozen=True, slots=True)
class _Loaded:
    """One validated version of the files. Nothing in it is read from disk later."""

    client: ssl.SSLContext
    any_host: ssl.SSLContext | None = None
    server: ssl.SSLContext | None = None
    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)


class Tls:
    """The contexts for both ends of a connection, reloaded when the files change.

    If changed files are invalid, the previous contexts stay in use and ``warn`` is called once.
    """

    def __init__(
        self,
        files: TlsFiles,
        warn: Callable[[str], object] = lambda _: None,
        check: Callable[[ssl.SSLContext, ssl.SSLContext], None] | None = None,
    ) -> None:
        """Load the files, or raise TlsError.

        ``check`` receives the client and server contexts and raises TlsError to reject them.
        """
        self.files = files
        self._warn = warn
        self._check = check
        self._warned = ""
        self._looked_at = time.monotonic()
        self._seen, self._loaded = self._load()

    def _load(self) -> tuple[list[tuple[int, int, int]], _Loaded]:
        """Return the state of the files and all contexts built from them. Raise TlsError."""
        files = self.files
        for _ in range(LOAD_ATTEMPTS):
            seen = _state(files)
            client = _context(files, ssl.PROTOCOL_TLS_CLIENT)
            if not files.certificate:
                return seen, _Loaded(client)
            any_host, server = _of_any_host(files), _context(files, ssl.PROTOCOL_TLS_SERVER)
            loaded = _Loaded(client, any_host, server, _read(files.certificate), _read(files.key))
            # Each step reads the files again, so they match only if no file was replaced meanwhile.
            if _state(files) == seen:
                if self._check is not None:
                    self._check(any_host, server)
                return seen, loaded
        raise TlsError(f"cannot use {files.certificate}: the TLS files keep changing; try again")

    def client(self) -> ssl.SSLContext:
        """Return the client context, which verifies the host name."""
        self._look()
        return self._loaded.client

    def client_of_any_host(self) -> ssl.SSLContext:
        """Return the context with which a node dials; the caller verifies the peer's name."""
        self._look()
        assert self._loaded.any_host is not None, "a node has a certificate"
        return self._loaded.any_host

    def server(self) -> ssl.SSLContext:
        """Return the server context.

        It verifies a client certificate if there is one. The listener decides whether one is
        required, so that it can send a readable error.
        """
        self._look()
        assert self._loaded.server is not None, "a node has a certificate"
        return self._loaded.server

    def certificate_and_key(self) -> tuple[bytes, bytes]:
        """Return the certificate chain and the key in use, as PEM; empty if there are none."""
        self._look()
        return self._loaded.certificate, self._loaded.key

    def _look(self) -> None:
        now = time.monotonic()
        if now - self._looked_at < LOOK_SECONDS:
            return
        self._looked_at = now
        try:
            if _state(self.files) != self._seen:
                self._seen, self._loaded = self._load()
                self._warned = ""
        except TlsError as error:  # one file may be there before the other
            if self._warned != str(error):
                self._warned = str(error)
                self._warn(str(error))


class _ServerObject(ssl.SSLObject):
    """The server's side of a handshake, which says that it refuses a certificate: event loops drop
    the connection when a handshake fails, with what it has to say.
    """

    _refusal: ssl.SSLCertVerificationError | None = None

    def do_handshake(self) -> None:
        """Fails for a certificate only when the other side has said something more, or left."""
        if self._refusal is not None:
            raise self._refusal
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            self._refusal = error
            raise ssl.SSLWantReadError from None


def reason_of(error: ssl.SSLError) -> str:
    """Why there is no connection by TLS, or none any more, in one clause.

    >>> reason_of(ssl.SSLError(1, "[SSL: WRONG_VERSION_NUMBER] wrong version number"))
    'it speaks no TLS'
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        known = WRONG_CERTIFICATES.get(error.verify_code)
        return known or f"the certificate is not valid: {error.verify_message}"
    text = str(error)
    if any(reason in text for reason in NO_TLS):
        return SPEAKS_NO_TLS
    if "ALERT_CERTIFICATE_EXPIRED" in text:
        return "our certificate was refused: it has expired"
    if "ALERT_UNKNOWN_CA" in text or "ALERT_DECRYPT_ERROR" in text:
        return "our certificate was refused: it is of an unknown CA"
    if "ALERT" in text and "CERTIFICATE" in text:
        return "our certificate was refused"
    return f"TLS failed: {error.reason or text}".lower().replace("tls", "TLS").replace("_", " ")


def _state(files: TlsFiles) -> list[tuple[int, int, int]]:
    """What changes when somebody writes or replaces a file. Raises TlsError."""
    state = []
    for path in files.paths():
        try:
            found = os.stat(path)
        except OSError as error:
            raise TlsError(f"cannot read {path}: {error.strerror}") from None
        state.append((found.st_ino, found.st_mtime_ns, found.st_size))
    return state


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise TlsError(f"cannot read {path}: {error.strerror}") from None


def _context(files: TlsFiles, protocol: "ssl._SSLMethod") -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(PROTOCOLS if protocol is ssl.PROTOCOL_TLS_SERVER else PROTOCOLS[:1])
    if files.certificate:
        try:
            context.load_cert_chain(files.certificate, files.key, password=_no_password)
        except ssl.SSLError as error:
            reason = "they do not belong together" if "MISMATCH" in str(error) else "no PEM files"
            raise TlsError(f"cannot use {files.certificate} with {files.key}: {reason}") from None
        except OSError as error:
            raise TlsError(f"cannot read {files.certificate}: {error.strerror}") from None
    try:
        if files.ca:
            context.load_verify_locations(files.ca)
            # An intermediate CA is a trust anchor, too. Its root would admit all its sibling CAs.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        elif protocol is ssl.PROTOCOL_TLS_CLIENT:
            context.load_default_certs()
    except (ssl.SSLError, OSError) as error:
        reason = "no PEM file" if isinstance(error, ssl.SSLError) else str(error.strerror)
        raise TlsError(f"cannot use {files.ca} as CA: {reason}") from None
    if protocol is ssl.PROTOCOL_TLS_SERVER and files.ca:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.sslobject_class = _ServerObject
    return context


def _of_any_host(files: TlsFiles) -> ssl.SSLContext:
    context = _context(files, ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return context


def _no_password() -> str:
    raise TlsError("the key has a password, and nobody is there to type it: remove it")
