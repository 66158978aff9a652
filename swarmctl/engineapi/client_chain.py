"""Verifies the certificates of a connected client again, against another set of CAs.

The ``ssl`` module verifies only during a handshake. So this check starts from the chain that it
has verified, and only looks for the point at which that chain meets one of the new CAs.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID

from swarm.net.tls import peer_chain


class ClientChain(NamedTuple):
    """A client's certificates in DER format: as verified up to a CA, and as it has sent them."""

    verified: list[bytes]
    sent: list[bytes]

    @classmethod
    def of(cls, session: ssl.SSLObject) -> ClientChain:
        return cls(peer_chain(session, is_verified=True), peer_chain(session, is_verified=False))

    def leads_to(self, authorities: Collection[bytes], now: datetime) -> bool:
        """Return whether a new handshake would succeed if only ``authorities`` were trusted."""
        for depth, der in enumerate(self.verified):
            if not _is_current(der, now):
                return False
            if der in authorities:
                return True
            if depth and der not in self.sent:  # Only the old CA file had it.
                return False
            if any(_has_issued(ca, der, depth) and _is_current(ca, now) for ca in authorities):
                return True
        return False


def _is_current(der: bytes, now: datetime) -> bool:
    try:
        certificate = x509.load_der_x509_certificate(der)
    except ValueError:  # OpenSSL, which has verified it, accepts more encodings.
        return True
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def _has_issued(authority: bytes, der: bytes, intermediates: int) -> bool:
    """Return whether a CA has signed a certificate, and has no restriction that may exclude it."""
    with contextlib.suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        issuer = x509.load_der_x509_certificate(authority)
        x509.load_der_x509_certificate(der).verify_directly_issued_by(issuer)
        return all(_permits(extension.value, intermediates) for extension in issuer.extensions)
    return False


def _permits(extension: x509.ExtensionType, intermediates: int) -> bool:
    match extension:
        case x509.BasicConstraints(ca=is_ca, path_length=limit):
            return is_ca and (limit is None or intermediates <= limit)
        case x509.KeyUsage():
            return extension.key_cert_sign
        case x509.ExtendedKeyUsage():
            return ExtendedKeyUsageOID.CLIENT_AUTH in extension
    return not isinstance(extension, x509.NameConstraints)
