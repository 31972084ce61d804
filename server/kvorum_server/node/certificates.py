"""The validity periods of the certificate that a node uses and of its CA."""

from dataclasses import dataclass
from pathlib import Path

from kvorum_proto.net.certificate_names import format_serial
from kvorum_proto.net.tls import Tls


@dataclass(frozen=True, slots=True)
class Validity:
    """A certificate's serial number and validity period, and the period of the CA in its chain that
    expires first. The times are Unix times, or 0 without a certificate.
    """

    serial: str = ""
    begins: float = 0.0
    ends: float = 0.0
    ca_begins: float = 0.0
    ca_ends: float = 0.0


class Certificates:
    """Reads the certificate in use. During a renewal, the file may already hold another."""

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._parsed = (b"", b"")
        self._validity = Validity()
        self.validity()  # provides a previous result in case the CA file becomes unreadable

    def alarm(self) -> str:
        """Return an alarm if the node could not start with the current files, or ""."""
        reason = "" if self._tls is None else self._tls.reload()
        return reason and f"certificates not renewed, so the node cannot restart: {reason}"

    def validity(self) -> Validity:
        """Return the current periods, or the previous result while the CA file is unreadable."""
        if self._tls is None:
            return self._validity
        try:
            current = self._tls.certificate_and_key()[0], Path(self._tls.files.ca).read_bytes()
            if current != self._parsed:
                self._validity = _parse(*current)
                self._parsed = current
        except OSError, ValueError:  # the file is being replaced; `Tls` logs the reason
            return self._validity
        return self._validity


def _parse(chain: bytes, ca: bytes) -> Validity:
    """Read the first certificate of the PEM data `chain`. Raise ValueError for invalid data."""
    from cryptography import x509  # slow; a node with TLS first calls this at startup

    own, *links = x509.load_pem_x509_certificates(chain)
    by_subject = {certificate.subject: certificate for certificate in links}
    by_subject |= {
        certificate.subject: certificate for certificate in x509.load_pem_x509_certificates(ca)
    }
    periods = []
    # Follow the chain of issuers. `pop` ends the loop at a self-signed certificate.
    signer = by_subject.pop(own.issuer, None)
    while signer is not None:
        periods.append(
            (signer.not_valid_after_utc.timestamp(), signer.not_valid_before_utc.timestamp())
        )
        signer = by_subject.pop(signer.issuer, None)
    ca_ends, ca_begins = min(periods, default=(0.0, 0.0))
    return Validity(
        format_serial(own.serial_number),
        own.not_valid_before_utc.timestamp(),
        own.not_valid_after_utc.timestamp(),
        ca_begins,
        ca_ends,
    )
