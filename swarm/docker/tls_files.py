"""The operator's own TLS files for the Docker API, which mean the same as they do for dockerd."""

from __future__ import annotations

import re
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from swarm.errors import HostError
from swarm.identity.certs import Credentials
from swarm.net.tls import load_cert_chain

MAX_FILE_SIZE: Final = 1 << 20
"""Maximum size of each file, in bytes."""

_CERTIFICATE: Final = re.compile(
    rb"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----"
)


class TlsFiles(NamedTuple):
    """The clients' CAs, the server's certificate and its key, named after dockerd's settings."""

    tlscacert: Path
    tlscert: Path
    tlskey: Path

    def load(self) -> Credentials:
        """Read the files. Raises HostError if a server cannot use them."""
        bundle, certificate, key = map(_read, self)
        roots = b"".join(block + b"\n" for block in _CERTIFICATE.findall(bundle))
        if re.search(rb"BEGIN ENCRYPTED|Proc-Type: *4,ENCRYPTED", key):
            raise HostError(f"{self.tlskey} is encrypted: store it without a passphrase")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_verify_locations(cadata=roots.decode())
        except (ssl.SSLError, ValueError) as error:
            raise HostError(
                f"{self.tlscacert} must contain CA certificates in PEM format"
            ) from error
        try:
            load_cert_chain(context, certificate, key)
        except ssl.SSLError as error:
            reason = (error.reason or "not PEM").replace("_", " ").lower()
            raise HostError(
                f"{self.tlscert} and {self.tlskey} must be a certificate and its key ({reason})"
            ) from error
        return Credentials(root_pem=roots, cert_pem=certificate, key_pem=key)

    def validate(self) -> None:
        """Raise HostError if a server cannot use the files, or clients would refuse it by date."""
        self.load()
        try:
            certificate = x509.load_pem_x509_certificate(_read(self.tlscert))
        except ValueError:  # OpenSSL, which has loaded it, accepts more encodings.
            return
        start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        if not start <= datetime.now(UTC) <= end:
            raise HostError(f"{self.tlscert} is valid only from {start:%F %R} to {end:%F %R} UTC")


def authorities(credentials: Credentials) -> set[bytes]:
    """Return the trusted CA certificates in DER format."""
    blocks = _CERTIFICATE.findall(credentials.root_pem)
    return {ssl.PEM_cert_to_DER_cert(block.decode()) for block in blocks}


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_SIZE + 1)
    except OSError as error:
        raise HostError(f"cannot read {path}: {error.strerror}") from error
    if len(data) > MAX_FILE_SIZE:
        raise HostError(f"{path} is larger than {MAX_FILE_SIZE >> 20} MiB")
    return data
