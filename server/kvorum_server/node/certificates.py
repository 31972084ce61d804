"""The validity periods of the certificate that a node uses and of its CA."""

from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from kvorum_proto.net.certificate_names import format_serial
from kvorum_proto.net.tls import Tls


@dataclass(frozen=True, slots=True)
class Validity:
    """The validity periods of a node's certificate and of its CA, as Unix times. A time is 0 if
    there is no such certificate.

    If the certificate chain has several CAs (intermediate and root), the CA times are those of the
    CA that expires first.
    """

    serial: str = ""
    begins: float = 0.0
    ends: float = 0.0
    ca_begins: float = 0.0
    ca_ends: float = 0.0


class Certificates:
    """Provides the validity periods of two TLS certificates: the node's own and its CA's.

    The node's certificate is the one currently in use. During a renewal, the file on disk may
    already hold a different one.
    """

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._parsed = (b"", b"")
        self._validity = Validity()
        self.validity()

    def validity(self) -> Validity:
        """Return the validity periods of the node's certificate and of its CA.

        While the CA file is unreadable, return the previous result.
        """
        if self._tls is None:
            return self._validity
        try:
            current = self._tls.certificate_and_key()[0], Path(self._tls.files.ca).read_bytes()
            if current != self._parsed:
                self._validity, self._parsed = _parse(*current), current
        except (OSError, ValueError):  # the file is being replaced; `Tls` logs the reason
            return self._validity
        return self._validity


def _parse(chain: bytes, ca: bytes) -> Validity:
    """Return the validity periods of the first certificate in `chain` and of its CA. `chain` and
    the CA certificates `ca` are in PEM format. Raise ValueError if either cannot be parsed.
    """
    own, *links = x509.load_pem_x509_certificates(chain)
    above = {one.subject: one for one in links}
    above |= {one.subject: one for one in x509.load_pem_x509_certificates(ca)}
    periods = []
    signer = above.pop(own.issuer, None)
    while signer is not None:
        periods.append(
            (signer.not_valid_after_utc.timestamp(), signer.not_valid_before_utc.timestamp())
        )
        signer = above.pop(signer.issuer, None)
    ca_ends, ca_begins = min(periods, default=(0.0, 0.0))
    return Validity(
        format_serial(own.serial_number),
        own.not_valid_before_utc.timestamp(),
        own.not_valid_after_utc.timestamp(),
        ca_begins,
        ca_ends,
    )
