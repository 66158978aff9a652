"""Creates the TLS contexts for port 2377 and classifies connection failures.

TLS 1.2 or later. ALPN ``h2`` is offered but not required, because Docker engines stop offering it
after they renew their certificate. Sessions are never resumed: a resumed session would keep an
identity that was verified with roots that may have been replaced since.

Source: SwarmKit ``ca/config.go``, ``ca/transport.go``.
"""

from __future__ import annotations

import os
import socket
import ssl
from datetime import datetime
from enum import StrEnum
from typing import Any, Final

from cryptography import x509

from swarm.errors import HostError
from swarm.identity.certs import CertFault, CertificateError, Credentials, pem_of, verify_chain
from swarm.linux import libc

RAFT_PROTOCOL: Final = "overswarm-raft/1"
"""ALPN name of the connections that carry Raft's messages instead of gRPC."""

_TLS12_CIPHERS: Final = (
    "ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:"
    "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:"
    "ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305"
)


class TlsFault(StrEnum):
    """The cause of a failed TLS connection, as it appears in logs and counters."""

    REFUSED = "refused"
    UNREACHABLE = "unreachable"
    UNRESOLVED = "unresolved"
    TIMEOUT = "timeout"
    RESET = "reset"
    NOT_TLS = "not_tls"
    INVALID = "invalid_certificate"
    FOREIGN = "foreign_certificate"
    EXPIRED = "expired_certificate"
    NOT_YET_VALID = "certificate_not_yet_valid"
    PURPOSE = "certificate_purpose"
    WRONG_NAME = "wrong_name"
    REJECTED = "rejected_by_peer"
    PROTOCOL = "tls_protocol"


class HandshakeTimeoutError(TimeoutError):
    """A server has accepted a TCP connection, but has not finished the TLS handshake in time."""


# Contexts


def server_context(credentials: Credentials) -> ssl.SSLContext:
    """Create a TLS server context that verifies client certificates but does not require them.

    Raises:
        HostError: the credentials cannot be loaded, or contain no certificate.
    """
    if credentials.cert_pem is None:
        raise HostError("a manager cannot serve without a certificate")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    return _configured(context, credentials, RAFT_PROTOCOL)


def client_context(credentials: Credentials, *protocols: str) -> ssl.SSLContext:
    """Create a TLS client context that verifies the server and sends this node's certificate.

    ``protocols`` are offered in addition to ``h2``.

    Raises:
        HostError: the credentials cannot be loaded.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    return _configured(context, credentials, *protocols)


def unverified_context(credentials: Credentials | None = None, *protocols: str) -> ssl.SSLContext:
    """Create a TLS client context that leaves verification of the server to the caller.

    Raises:
        HostError: the credentials cannot be loaded.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return _configured(context, credentials, *protocols)


def _configured(
    context: ssl.SSLContext, credentials: Credentials | None, *protocols: str
) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_TLS12_CIPHERS)
    context.set_alpn_protocols([*protocols, "h2"])
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION
    if credentials is None:
        return context
    try:
        # This takes only ASCII, but a user's file may have other text between the certificates.
        context.load_verify_locations(cadata=credentials.root_pem.decode("ascii", "ignore"))
        if credentials.cert_pem is not None and credentials.key_pem is not None:
            load_cert_chain(context, credentials.cert_pem, credentials.key_pem)
    except (OSError, ValueError) as error:
        raise HostError(f"the node's certificates cannot be loaded: {error}") from error
    return context


def load_cert_chain(context: ssl.SSLContext, cert_pem: bytes, key_pem: bytes) -> None:
    """Load an in-memory certificate and private key into a TLS context.

    They are passed through a memfd, because ``ssl`` accepts only files.
    """
    fd = libc.memfd_create("overswarm-credentials")
    try:
        with os.fdopen(os.dup(fd), "wb") as file:
            file.write(key_pem.rstrip() + b"\n" + cert_pem)
        context.load_cert_chain(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


# Managers during a root rotation


def is_self_signed(error: ssl.SSLCertVerificationError) -> bool:
    """Return whether OpenSSL found a self-signed certificate in the chain.

    During a root rotation, a Docker manager sends the new root's certificate signed by the old
    root. Its subject equals its issuer and it has no authority key id, so OpenSSL mistakes it for
    self-signed. :func:`check_server` does not.
    """
    return error.verify_code == 19  # X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN


def check_server(
    session: ssl.SSLObject, credentials: Credentials, server_name: str, now: datetime
) -> None:
    """Verify the server's certificate after a handshake with :func:`unverified_context`.

    Raises:
        CertificateError: it is not one of our managers.
    """
    try:
        chain = list(map(x509.load_der_x509_certificate, peer_chain(session, is_verified=False)))
        verify_chain(pem_of(chain), credentials.root_pem, now)
        names = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound) as error:
        raise CertificateError(str(error), CertFault.FOREIGN) from error
    if server_name not in names.get_values_for_type(x509.DNSName):
        raise CertificateError(f"the certificate is not for {server_name}", CertFault.WRONG_NAME)


def peer_chain(session: Any, *, is_verified: bool) -> list[bytes]:
    """Return a peer's certificates in DER format: as it sent them, or as verified up to a CA."""
    method = "get_verified_chain" if is_verified else "get_unverified_chain"
    if hasattr(session, method):  # Python 3.13
        return list(getattr(session, method)())
    encoding_der = 2  # _ssl.ENCODING_DER
    certs = getattr(session._sslobj, method)() or ()  # noqa: SLF001
    return [cert.public_bytes(encoding_der) for cert in certs]


# Failures

_VERIFY_CODES: Final = {  # X509_V_ERR_* in OpenSSL's x509_vfy.h
    9: TlsFault.NOT_YET_VALID,
    10: TlsFault.EXPIRED,
    26: TlsFault.PURPOSE,
    **dict.fromkeys((62, 64), TlsFault.WRONG_NAME),
    **dict.fromkeys((2, 7, 18, 19, 20, 21, 24), TlsFault.FOREIGN),
}
_SSL_REASONS: Final = {
    "UNEXPECTED_EOF_WHILE_READING": TlsFault.RESET,
    **dict.fromkeys(
        (
            "WRONG_VERSION_NUMBER",
            "HTTP_REQUEST",
            "HTTPS_PROXY_REQUEST",
            "UNKNOWN_PROTOCOL",
            "RECORD_LAYER_FAILURE",
            "PACKET_LENGTH_TOO_LONG",
            "UNEXPECTED_MESSAGE",
            "BAD_RECORD_TYPE",
            "NOT_SSLV3_RECORD",
            "INVALID_CCS_MESSAGE",
            "LENGTH_MISMATCH",
        ),
        TlsFault.NOT_TLS,
    ),
    **dict.fromkeys(
        (
            "TLSV1_ALERT_UNKNOWN_CA",
            "SSLV3_ALERT_BAD_CERTIFICATE",
            "TLSV1_ALERT_ACCESS_DENIED",
            "SSLV3_ALERT_CERTIFICATE_EXPIRED",
            "SSLV3_ALERT_CERTIFICATE_REVOKED",
            "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
            "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
            "TLSV13_ALERT_CERTIFICATE_REQUIRED",
            "TLSV1_ALERT_DECRYPT_ERROR",
        ),
        TlsFault.REJECTED,
    ),
}


def classify(error: BaseException) -> TlsFault:
    """Return the reason behind a connection or handshake error."""
    match error:
        case CertificateError():
            return TlsFault(error.fault)
        case ssl.SSLCertVerificationError():
            return _VERIFY_CODES.get(error.verify_code, TlsFault.PROTOCOL)
        case ssl.SSLError():
            return _SSL_REASONS.get(error.reason or "", TlsFault.PROTOCOL)
        case ConnectionRefusedError():
            return TlsFault.REFUSED
        case socket.gaierror():
            return TlsFault.UNRESOLVED
        case TimeoutError():
            return TlsFault.TIMEOUT
        case ConnectionError():
            return TlsFault.RESET
        case OSError():
            return TlsFault.UNREACHABLE
        case _:
            return TlsFault.PROTOCOL


def explain(fault: TlsFault, target: str, server_name: str | None, error: BaseException) -> str:
    """Describe a failed connection to a manager, and suggest what to check."""
    if isinstance(error, HandshakeTimeoutError):
        return f"{target} accepts connections, but has not answered the TLS handshake"
    return {
        TlsFault.REFUSED: f"connection refused by {target}: no manager listens there",
        TlsFault.UNREACHABLE: f"cannot reach {target}: {_text(error)}",
        TlsFault.UNRESOLVED: f"cannot resolve the host name in {target}: {_text(error)}",
        TlsFault.TIMEOUT: explain_silence(target),
        TlsFault.RESET: f"{target} closed the connection during the handshake",
        TlsFault.NOT_TLS: f"{target} does not speak TLS: it is not a swarm manager",
        TlsFault.INVALID: f"the certificate of {target} cannot be used: {_text(error)}",
        TlsFault.FOREIGN: f"{target} has a certificate of another cluster",
        TlsFault.EXPIRED: f"the certificate of {target} has expired, "
        "or this machine's clock is wrong",
        TlsFault.NOT_YET_VALID: f"the certificate of {target} is not valid yet: compare the clocks",
        TlsFault.PURPOSE: f"the certificate of {target} is not valid for a server",
        TlsFault.WRONG_NAME: f"{target} is not a manager: its certificate is not for {server_name}",
        TlsFault.REJECTED: f"{target} does not accept this node's certificate: "
        "it belongs to another cluster, or has expired",
        TlsFault.PROTOCOL: f"the TLS handshake with {target} failed: {_text(error)}",
    }[fault]


def explain_silence(target: str) -> str:
    """Describe a connection to ``host:port`` that got no answer, and suggest what to check."""
    _, _, port = target.rpartition(":")
    return f"no answer from {target}: is the address right, and {port}/tcp open?"


def _text(error: BaseException) -> str:
    if isinstance(error, ssl.SSLError):
        return (error.reason or str(error)).replace("_", " ").lower()
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__
