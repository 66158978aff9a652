"""Parses and verifies the cluster's X.509 certificates, and reads the identities in them.

A node certificate identifies a node: O is the cluster, OU the role, CN the node id.
:mod:`swarm.identity.authority` issues them.

PEM data from outside is untrusted: its size, the number of certificates, key types and signature
algorithms are checked before it is used. Functions that take such data end in ``_untrusted``.

Source: SwarmKit ``ca/certificates.go``, ``ca/renewer.go``.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, SignatureAlgorithmOID

from swarm.errors import InvalidArgumentError, PreconditionError, WireError

if TYPE_CHECKING:
    from swarm.model import NodeTLSInfo

ROOT_NAME: Final = "swarm-ca"
"""Common name of the root CA, and the TLS server name that joining nodes expect of managers."""

MANAGER_NAME: Final = "swarm-manager"
"""TLS server name that nodes with a certificate expect of managers."""

MAX_PEM: Final = 64 * 1024
"""Maximum size of a PEM bundle, in bytes.

A typical chain has two to four certificates of about 700 bytes each.
"""

MAX_CHAIN: Final = 8
MIN_RSA_BITS: Final = 2048
MAX_RSA_BITS: Final = 8192
"""Maximum RSA key size. Verifying signatures with larger keys takes too much CPU time."""

SIGNATURE_ALGORITHMS: Final = frozenset(
    {
        SignatureAlgorithmOID.RSA_WITH_SHA256,
        SignatureAlgorithmOID.RSA_WITH_SHA384,
        SignatureAlgorithmOID.RSA_WITH_SHA512,
        SignatureAlgorithmOID.ECDSA_WITH_SHA256,
        SignatureAlgorithmOID.ECDSA_WITH_SHA384,
        SignatureAlgorithmOID.ECDSA_WITH_SHA512,
    }
)
PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""Exceptions that ``cryptography`` raises for malformed certificates and CSRs."""

PublicKey: TypeAlias = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
PrivateKey: TypeAlias = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class CertFault(StrEnum):
    """The reason why a certificate was rejected."""

    INVALID = "invalid_certificate"
    FOREIGN = "foreign_certificate"
    EXPIRED = "expired_certificate"
    NOT_YET_VALID = "certificate_not_yet_valid"
    PURPOSE = "certificate_purpose"
    WRONG_NAME = "wrong_name"


class CertificateError(WireError):
    """A certificate cannot be used."""

    def __init__(self, text: str, fault: CertFault = CertFault.INVALID) -> None:
        super().__init__(text)
        self.fault = fault


class Role(StrEnum):
    """The role of a certificate's holder, stored in the subject's organizational unit (OU)."""

    WORKER = "swarm-worker"
    MANAGER = "swarm-manager"
    SCHEDULER = "swarm-scheduler"
    """An external scheduler, which may assign the tasks of services to nodes."""
    DEPLOYER = "swarm-deployer"
    """An external scheduler that may also create services."""
    READER = "swarm-reader"
    """A client with read-only access to the Docker API."""
    ADMINISTRATOR = "swarm-administrator"
    """A client with full access to the Docker API."""
    API = "swarm-api"
    """The role in the server certificate that a manager presents to Docker API clients."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The node ID, cluster ID and role from a verified certificate."""

    node_id: str
    cluster_id: str
    role: Role


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerIdentity:
    """The address of a connected client, and its identity if it sent a certificate.

    Attributes:
        address: ``ip:port``, IPv6 in brackets.
        identity: from the verified client certificate; None if the client did not send one.
        issued: when that certificate was issued, in seconds since the epoch.
    """

    address: str
    identity: Identity | None = None
    issued: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """A node's trusted roots, certificate and private key, all PEM.

    Attributes:
        root_pem: the roots, byte for byte as the managers serve them.
        cert_pem: the certificate, followed by intermediates; None before the node has one.
        key_pem: the private key, PKCS#8, unencrypted; None exactly when ``cert_pem`` is.
        cert_path: the file in which a scheduler saves its renewed certificate, if any.
    """

    root_pem: bytes
    cert_pem: bytes | None = None
    key_pem: bytes | None = field(default=None, repr=False)
    cert_path: Path | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if (self.cert_pem is None) != (self.key_pem is None):
            raise InvalidArgumentError("certificate and private key must be given together")

    @property
    def identity(self) -> Identity | None:
        """The identity in the certificate, or None if there is no certificate.

        Raises CertificateError if the certificate is unusable.
        """
        if self.cert_pem is None:
            return None
        return identity_of(certificates_untrusted(self.cert_pem)[0])


# Parsing


def certificates_untrusted(pem: bytes) -> list[x509.Certificate]:
    """Parse a PEM bundle of 1 to 8 certificates.

    Raises:
        CertificateError: the bundle is malformed, empty or too large.
    """
    if len(pem) > MAX_PEM:
        raise CertificateError(f"the certificates are larger than {MAX_PEM} bytes")
    if not 1 <= pem.count(b"-----BEGIN CERTIFICATE-----") <= MAX_CHAIN:
        raise CertificateError(f"expected 1 to {MAX_CHAIN} certificates in PEM format")
    try:
        certs = x509.load_pem_x509_certificates(pem)
        for cert in certs:
            _ = cert.extensions, cert.subject, cert.issuer  # parsed on first access
    except PARSE_ERRORS as error:
        raise CertificateError("a certificate cannot be parsed") from error
    return certs


def pem_of(certs: Iterable[x509.Certificate]) -> bytes:
    return b"".join(cert.public_bytes(serialization.Encoding.PEM) for cert in certs)


def identity_of(cert: x509.Certificate) -> Identity:
    """Read the identity in a certificate's subject, without verifying the certificate.

    Raises:
        CertificateError: the subject is incomplete, or the role unknown.
    """
    oids = (NameOID.ORGANIZATION_NAME, NameOID.ORGANIZATIONAL_UNIT_NAME, NameOID.COMMON_NAME)
    try:
        cluster_id, role, node_id = (
            str(cert.subject.get_attributes_for_oid(oid)[0].value) for oid in oids
        )
    except (IndexError, ValueError) as error:
        raise CertificateError("the certificate does not name a cluster, role and node") from error
    if not cluster_id or not node_id or role not in set(Role):
        subject = cert.subject.rfc4514_string()[:256]
        raise CertificateError(f"{subject!r} is not the subject of a node certificate")
    return Identity(node_id=node_id, cluster_id=cluster_id, role=Role(role))


def issuer_id(pem: bytes) -> tuple[bytes, bytes]:
    """Return the DER-encoded subject and public key of a CA certificate.

    These identify the issuer in :class:`NodeTLSInfo`.

    Raises:
        CertificateError: the certificate cannot be parsed.
    """
    cert = certificates_untrusted(pem)[0]
    return cert.subject.public_bytes(), public_key_der(cert.public_key())


def same_key(one_pem: bytes, other_pem: bytes) -> bool:
    """Return whether the first certificates of two bundles have the same public key.

    Raises:
        CertificateError: a certificate cannot be parsed.
    """
    _, one_key = issuer_id(one_pem)
    _, other_key = issuer_id(other_pem)
    return one_key == other_key


def key_matches(cert_pem: bytes, key_pem: bytes) -> bool:
    """Return whether a private key belongs to the first certificate of a bundle.

    Raises:
        CertificateError: the certificate cannot be parsed.
        ValueError: the key cannot be used.
    """
    public_key = public_key_der(load_key(key_pem).public_key())
    _, certified_key = issuer_id(cert_pem)
    return public_key == certified_key


# Verifying


def roots_untrusted(pem: bytes, now: datetime) -> list[x509.Certificate]:
    """Parse the roots that a manager sent, and check that each is a valid self-signed CA.

    Raises:
        CertificateError: a root is malformed or is not a valid self-signed CA.
    """
    roots = certificates_untrusted(pem)
    for root in roots:
        check_dates(root, now, "the root certificate")
        check_strength(root)
        if not is_signed_by(root, root) or not is_ca(root):
            raise CertificateError("a root certificate is not a self-signed CA", CertFault.FOREIGN)
    return roots


def verify_chain(leaf_pem: bytes, root_pem: bytes, now: datetime) -> Identity:
    """Verify a node certificate, followed by its intermediates, and return the identity in it.

    Raises:
        CertificateError: the chain does not lead to a root, a certificate has expired, or the leaf
            is not valid for servers.
    """
    issuer_of(leaf_pem, root_pem, now)
    leaf = certificates_untrusted(leaf_pem)[0]
    try:
        purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (x509.ExtensionNotFound, ValueError) as error:
        raise CertificateError("the certificate has no purposes", CertFault.PURPOSE) from error
    if ExtendedKeyUsageOID.SERVER_AUTH not in purposes:
        raise CertificateError("the certificate is not valid for servers", CertFault.PURPOSE)
    return identity_of(leaf)


def issuer_of(leaf_pem: bytes, root_pem: bytes, now: datetime) -> x509.Certificate:
    """Verify a chain and return the certificate that signed the leaf.

    Raises:
        CertificateError: the chain does not lead to a root, or a certificate has expired.
    """
    chain = certificates_untrusted(leaf_pem)
    roots = certificates_untrusted(root_pem)
    anchors: list[x509.Certificate] = []
    for depth, cert in enumerate(chain):
        is_intermediate = depth > 0
        description = "an intermediate certificate" if is_intermediate else "the certificate"
        check_dates(cert, now, description)
        check_strength(cert)
        if is_intermediate:
            child = chain[depth - 1]
            if not is_ca(cert) or not is_signed_by(child, cert):
                raise CertificateError("the certificate chain is broken", CertFault.FOREIGN)
        # After a root rotation the leaf is signed by the new root, but until its renewal it still
        # comes with the intermediate that leads to the old one. So any certificate of the chain may
        # match.
        anchors += [root for root in roots if is_ca(root) and is_signed_by(cert, root)]
    if not anchors:
        raise CertificateError(
            "this cluster's root CA did not issue the certificate", CertFault.FOREIGN
        )
    valid = [
        root for root in anchors if root.not_valid_before_utc <= now <= root.not_valid_after_utc
    ]
    if not valid:
        check_dates(anchors[0], now, "the root certificate")
    return chain[1] if len(chain) > 1 else valid[0]


def is_issued_by(leaf_pem: bytes, root_pem: bytes) -> bool:
    """Return whether a root signed a bundle's first certificate, ignoring validity periods.

    Raises:
        CertificateError: a certificate cannot be parsed.
    """
    leaf = certificates_untrusted(leaf_pem)[0]
    root = certificates_untrusted(root_pem)[0]
    return is_signed_by(leaf, root)


def is_signed_by(cert: x509.Certificate, issuer: x509.Certificate) -> bool:
    if weakness_of(issuer.public_key()) or cert.signature_algorithm_oid not in SIGNATURE_ALGORITHMS:
        return False
    try:
        cert.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def is_ca(cert: x509.Certificate) -> bool:
    try:
        if not cert.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return False
    except (x509.ExtensionNotFound, ValueError):
        return False
    try:
        return cert.extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign
    except x509.ExtensionNotFound:
        return True


def check_dates(cert: x509.Certificate, now: datetime, what: str) -> None:
    """Raise CertificateError unless ``cert`` is valid at ``now``. ``what`` names it in errors."""
    start = cert.not_valid_before_utc
    end = cert.not_valid_after_utc
    if now > end:
        raise CertificateError(f"{what} expired at {_timestamp(end)}", CertFault.EXPIRED)
    if now < start:
        raise CertificateError(
            f"{what} is not valid before {_timestamp(start)}, and this machine's clock says "
            f"{_timestamp(now)}",
            CertFault.NOT_YET_VALID,
        )


def _timestamp(when: datetime) -> str:
    return when.astimezone(UTC).isoformat(timespec="seconds")


def check_strength(cert: x509.Certificate) -> None:
    """Raise CertificateError if a certificate's key or signature algorithm is not accepted."""
    try:
        algorithm = cert.signature_algorithm_oid
        weakness = weakness_of(cert.public_key())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateError("a certificate's key cannot be parsed") from error
    if algorithm not in SIGNATURE_ALGORITHMS:
        raise CertificateError("a certificate is not signed with RSA or ECDSA and SHA-2")
    if weakness:
        raise CertificateError(f"a certificate's key is not acceptable: {weakness}")


def weakness_of(key: object) -> str:
    """Return the reason to reject a public key, or an empty string if it is acceptable."""
    if isinstance(key, ec.EllipticCurvePublicKey):
        accepted = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1)
        return "" if accepted else "its curve is not P-256, P-384 or P-521"
    if isinstance(key, rsa.RSAPublicKey):
        if MIN_RSA_BITS <= key.key_size <= MAX_RSA_BITS:
            return ""
        return f"RSA with {key.key_size} bits ({MIN_RSA_BITS} to {MAX_RSA_BITS} are accepted)"
    return "it is neither ECDSA nor RSA"


# A node's own certificate


def tls_info(credentials: Credentials, now: datetime) -> NodeTLSInfo:
    """Return a node's trust root and issuer, which managers use to track root rotations.

    Raises:
        CertificateError: the certificate was not issued by the roots.
        PreconditionError: there is no certificate yet.
    """
    # Imported late, because the process that serves port 2377 does not need the model.
    from swarm.model import NodeTLSInfo

    if credentials.cert_pem is None:
        raise PreconditionError("this node has no certificate yet")
    issuer = issuer_of(credentials.cert_pem, credentials.root_pem, now)
    return NodeTLSInfo(
        trust_root=credentials.root_pem,
        cert_issuer_subject=issuer.subject.public_bytes(),
        cert_issuer_public_key=public_key_der(issuer.public_key()),
    )


def is_renewable(cert_pem: bytes) -> bool:
    """Return whether a scheduler's certificate is of the kind that managers renew.

    The other kind is not valid for servers. That fails :func:`verify_chain`, which the managers of
    every release call before a renewal, so a downgrade cannot lift the restriction.

    Raises:
        CertificateError: the certificate cannot be parsed.
    """
    for extension in certificates_untrusted(cert_pem)[0].extensions:
        if isinstance(extension.value, x509.ExtendedKeyUsage):
            return ExtendedKeyUsageOID.SERVER_AUTH in extension.value
    return False


def renewal_time(cert_pem: bytes, rng: random.Random) -> datetime:
    """Choose when to renew a certificate: between 50% and 80% of its lifetime.

    The time is random, so that nodes do not all renew at once.

    Raises:
        CertificateError: the certificate cannot be parsed.
    """
    leaf = certificates_untrusted(cert_pem)[0]
    validity = leaf.not_valid_after_utc - leaf.not_valid_before_utc
    return leaf.not_valid_before_utc + validity * rng.uniform(0.5, 0.8)


# Keys


def load_key(key_pem: bytes) -> PrivateKey:
    """Load an unencrypted private key; raises ValueError if it cannot be used."""
    try:
        key = serialization.load_pem_private_key(key_pem, password=None)
    except TypeError as error:
        raise ValueError("the private key is encrypted") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ValueError("the private key cannot be read") from error
    if not isinstance(key, PrivateKey):
        raise ValueError("the private key is neither ECDSA nor RSA")  # noqa: TRY004  # Bad content.
    return key


def key_pem_of(key: PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def public_key_der(key: object) -> bytes:
    encoded: bytes = key.public_bytes(  # type: ignore[attr-defined]  # every type of public key has it
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return encoded
