"""The cluster's certificate authority, which creates roots and issues node certificates.

Only the public key of a certificate request is used; the CA decides everything else in the
certificate.

Source: SwarmKit ``ca/certificates.go``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.identity.certs import (
    MAX_PEM,
    PARSE_ERRORS,
    ROOT_NAME,
    SIGNATURE_ALGORITHMS,
    CertFault,
    CertificateError,
    Identity,
    PrivateKey,
    PublicKey,
    Role,
    certificates_untrusted,
    check_dates,
    check_strength,
    identity_of,
    is_ca,
    is_signed_by,
    key_pem_of,
    load_key,
    pem_of,
    public_key_der,
    weakness_of,
)
from swarm.identity.token import root_digest

ROOT_VALIDITY: Final = timedelta(seconds=630_720_000)
MIN_ROOT_VALIDITY: Final = timedelta(days=365)
"""Minimum remaining validity of a user-supplied root certificate. Docker has the same limit."""

ROOT_BACKDATE: Final = timedelta(minutes=5)
NODE_BACKDATE: Final = timedelta(hours=1)
"""How far node certificates are backdated, to tolerate clocks that are behind."""

DEFAULT_VALIDITY: Final = timedelta(hours=2160)
MIN_VALIDITY: Final = timedelta(hours=1)
MAX_CSR: Final = 16 * 1024

_Extensions = Iterable[tuple[x509.ExtensionType, bool]]


class CsrError(InvalidArgumentError):
    """A certificate signing request (CSR) is malformed or uses an unacceptable key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SigningCA:
    """A root CA certificate and, if available, the private key for issuing certificates.

    Attributes:
        cert_pem: the root as joining nodes get it; the digest in join tokens covers exactly these
            bytes.
        key_pem: private key, PKCS#8 or SEC1.
        intermediates_pem: appended to each issued certificate during a root rotation.
    """

    cert_pem: bytes
    key_pem: bytes | None = field(default=None, repr=False)
    intermediates_pem: bytes = b""

    @property
    def digest(self) -> str:
        """The digest of the root certificate, as it appears in join tokens."""
        return root_digest(self.cert_pem)

    def issue(
        self,
        csr_pem: bytes,
        *,
        node_id: str,
        cluster_id: str,
        role: Role,
        validity: timedelta = DEFAULT_VALIDITY,
        now: datetime,
        hosts: Iterable[str] = (),
        is_renewable: bool = True,
    ) -> bytes:
        """Issue a certificate for a CSR's public key. Return it as PEM, with any intermediates.

        ``hosts`` lists the subject alternative names. The default is the names that nodes expect.
        A certificate that is not renewable is valid only for clients; see
        :func:`swarm.identity.certs.is_renewable`.

        Raises:
            CsrError: the request is malformed or its key is not accepted.
            PreconditionError: this process does not have the root's private key.
            InvalidArgumentError: the node or cluster id is not valid in a certificate.
        """
        identity = Identity(node_id=node_id, cluster_id=cluster_id, role=role)
        key = csr_key_untrusted(csr_pem)
        return self._issue(key, identity, validity, now, hosts, is_for_servers=is_renewable)

    def renew(self, cert_pem: bytes, now: datetime) -> bytes:
        """Issue a verified certificate again, with the same key, identity and validity period."""
        leaf = certificates_untrusted(cert_pem)[0]
        validity = leaf.not_valid_after_utc - leaf.not_valid_before_utc - NODE_BACKDATE
        return self._issue(cast("PublicKey", leaf.public_key()), identity_of(leaf), validity, now)

    def _issue(
        self,
        public_key: PublicKey,
        identity: Identity,
        validity: timedelta,
        now: datetime,
        hosts: Iterable[str] = (),
        *,
        is_for_servers: bool = True,
    ) -> bytes:
        node_id = identity.node_id
        cluster_id = identity.cluster_id
        role = identity.role
        signer, issuer = self._signer()
        start = now.replace(microsecond=0) - NODE_BACKDATE
        names = [role.value, node_id]
        if role is Role.MANAGER:
            names.append(ROOT_NAME)
        try:
            subject = x509.Name(
                [
                    x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
                    x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, role.value),
                    x509.NameAttribute(NameOID.COMMON_NAME, node_id),
                ]
            )
            host_names = [_general_name(host) for host in hosts]
            alternatives = x509.SubjectAlternativeName(
                host_names or [x509.DNSName(name) for name in names]
            )
        except ValueError as error:
            raise InvalidArgumentError(
                f"node id {node_id!r} or cluster id {cluster_id!r} is not valid in a certificate"
            ) from error
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if is_for_servers:
            purposes.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
        signed = _sign(
            signer,
            issuer=issuer.subject,
            subject=subject,
            key=public_key,
            start=start,
            end=start + effective_validity(validity) + NODE_BACKDATE,
            extensions=(
                (_key_usage(signs_certificates=False), True),
                (x509.ExtendedKeyUsage(purposes), False),
                (x509.BasicConstraints(ca=False, path_length=None), True),
                (x509.SubjectKeyIdentifier.from_public_key(public_key), False),
                (_authority_key_id(issuer), False),
                (alternatives, False),
            ),
        )
        return signed + self.intermediates_pem

    def cross_sign(self, other_pem: bytes) -> bytes:
        """Cross-sign another root certificate with this root, and return the result as PEM.

        The subject, key, dates and constraints are preserved, so certificates issued by the other
        root chain to both roots. The authority key ID is set to this root's. Without it, OpenSSL
        treats a certificate whose subject equals its issuer as self-signed.

        Source: SwarmKit ``CrossSignCACertificate``.

        Raises:
            CertificateError: the other certificate is unusable, or not a CA.
            PreconditionError: this process does not have the root's private key.
        """
        other = certificates_untrusted(other_pem)[0]
        check_strength(other)
        if not is_ca(other):
            raise CertificateError("the certificate is not a CA", CertFault.PURPOSE)
        signer, issuer = self._signer()
        key = other.public_key()
        assert isinstance(key, PublicKey)  # noqa: S101  # check_strength made sure
        constraints = other.extensions.get_extension_for_class(x509.BasicConstraints).value
        return _sign(
            signer,
            issuer=issuer.subject,
            subject=other.subject,
            key=key,
            start=other.not_valid_before_utc,
            end=other.not_valid_after_utc,
            extensions=(
                (_key_usage(signs_certificates=True), True),
                (constraints, True),
                (_subject_key_id(other), False),
                (_authority_key_id(issuer), False),
            ),
        )

    def _signer(self) -> tuple[PrivateKey, x509.Certificate]:
        if self.key_pem is None:
            raise PreconditionError("this process does not have the private key of the root CA")
        try:
            signer = load_key(self.key_pem)
        except ValueError as error:
            raise PreconditionError(f"the root CA is damaged: {error}") from error
        wanted = public_key_der(signer.public_key())
        for pem in filter(None, (self.cert_pem, self.intermediates_pem)):
            for cert in certificates_untrusted(pem):
                if public_key_der(cert.public_key()) == wanted:
                    return signer, cert
        raise PreconditionError("the private key does not match any of the root CA's certificates")


def effective_validity(validity: timedelta) -> timedelta:
    """Return the requested certificate lifetime, or the default if it is less than an hour."""
    return validity if validity >= MIN_VALIDITY else DEFAULT_VALIDITY


def new_root(now: datetime) -> SigningCA:
    """Create a root CA with a new P-256 key, valid for 20 years."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, ROOT_NAME)])
    start = now.replace(microsecond=0) - ROOT_BACKDATE
    cert = _sign(
        key,
        issuer=name,
        subject=name,
        key=key.public_key(),
        start=start,
        end=start + ROOT_VALIDITY,
        extensions=(
            (_key_usage(signs_certificates=True), True),
            (x509.BasicConstraints(ca=True, path_length=None), True),
            (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
        ),
    )
    return SigningCA(cert_pem=cert, key_pem=key_pem_of(key))


def import_root_untrusted(cert_pem: bytes, key_pem: bytes, now: datetime) -> SigningCA:
    """Check a root certificate and private key that a user provided.

    Raises:
        CertificateError: the certificate is not a self-signed CA, or expires within a year.
        InvalidArgumentError: the key is unusable, or does not belong to the certificate.
    """
    certs = certificates_untrusted(cert_pem)
    if len(certs) > 1:
        raise CertificateError("the desired CA certificate cannot contain multiple certificates")
    (root,) = certs
    check_strength(root)
    if not is_ca(root) or not is_signed_by(root, root):
        raise CertificateError("the desired root CA is not a self-signed CA", CertFault.PURPOSE)
    check_dates(root, now, "the desired CA certificate")
    if root.not_valid_after_utc < now + MIN_ROOT_VALIDITY:
        raise CertificateError("CA certificate expires too soon", CertFault.EXPIRED)
    if len(key_pem) > MAX_PEM:
        raise InvalidArgumentError(f"the CA key is larger than {MAX_PEM} bytes")
    try:
        key = load_key(key_pem)
    except ValueError as error:
        raise InvalidArgumentError(f"the CA key cannot be used: {error}") from error
    if public_key_der(key.public_key()) != public_key_der(root.public_key()):
        raise InvalidArgumentError("the CA key does not belong to the CA certificate")
    return SigningCA(cert_pem=pem_of(certs), key_pem=key_pem_of(key))


def new_key_and_csr() -> tuple[bytes, bytes]:
    """Generate a P-256 key and a CSR with an empty subject. Return both as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .sign(key, hashes.SHA256())
    )
    return key_pem_of(key), request.public_bytes(serialization.Encoding.PEM)


def csr_key_untrusted(csr_pem: bytes) -> PublicKey:
    """Validate a certificate signing request and its signature, and return its public key.

    Raises:
        CsrError: the request is malformed, its signature is wrong, or its key is not accepted.
    """
    if not csr_pem:
        raise CsrError("the certificate request is empty")
    if len(csr_pem) > MAX_CSR:
        raise CsrError(f"the certificate request is larger than {MAX_CSR} bytes")
    if not csr_pem.lstrip().startswith(b"-----BEGIN CERTIFICATE REQUEST-----"):
        raise CsrError("the certificate request is not PEM of type CERTIFICATE REQUEST")
    try:
        request = x509.load_pem_x509_csr(csr_pem)
        key = request.public_key()
        algorithm = request.signature_algorithm_oid
    except PARSE_ERRORS as error:
        raise CsrError("the certificate request cannot be parsed") from error
    # Check the key before its signature: verifying a signature with a huge RSA key would take too
    # long.
    if weakness := weakness_of(key):
        raise CsrError(f"the certificate request's key is not acceptable: {weakness}")
    if algorithm not in SIGNATURE_ALGORITHMS:
        raise CsrError("the certificate request is not signed with RSA or ECDSA and SHA-2")
    try:
        valid = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, InvalidSignature) as error:
        raise CsrError("the certificate request's signature cannot be verified") from error
    if not valid:
        raise CsrError("the certificate request is not signed by its own key")
    assert isinstance(key, PublicKey)  # noqa: S101  # weakness_of made sure
    return key


def _sign(
    signer: PrivateKey,
    *,
    issuer: x509.Name,
    subject: x509.Name,
    key: PublicKey,
    start: datetime,
    end: datetime,
    extensions: _Extensions,
) -> bytes:
    builder = x509.CertificateBuilder(
        issuer_name=issuer,
        subject_name=subject,
        public_key=key,
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(start).not_valid_after(end)
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical=critical)
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_encipherment=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _subject_key_id(cert: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(cert.public_key())


def _authority_key_id(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_subject_key_id(issuer))
