"""Tests of parsing and verifying certificates."""

from __future__ import annotations

import contextlib
import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from hypothesis import given
from hypothesis import strategies as st
from support.security.certificates import changed_bytes, cross_signed_by_docker, new_certificate

from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.identity.authority import SigningCA, new_key_and_csr, new_root
from swarm.identity.certs import (
    CertFault,
    CertificateError,
    Credentials,
    Identity,
    Role,
    certificates_untrusted,
    identity_of,
    issuer_of,
    renewal_time,
    roots_untrusted,
    tls_info,
    verify_chain,
)

NOW = datetime(2026, 3, 4, 5, 6, 7, tzinfo=UTC)
HOUR = timedelta(hours=1)
ROOT, OTHER = new_root(NOW), new_root(NOW)
IDENTITY = Identity(node_id="n" * 25, cluster_id="c" * 25, role=Role.MANAGER)
KEY = ec.generate_private_key(ec.SECP256R1())


def issue(root: SigningCA, now: datetime = NOW) -> Credentials:
    key, csr = new_key_and_csr()
    cert = root.issue(
        csr, node_id=IDENTITY.node_id, cluster_id=IDENTITY.cluster_id, role=IDENTITY.role, now=now
    )
    return Credentials(root_pem=root.cert_pem, cert_pem=cert, key_pem=key)


def cert_of(root: SigningCA, now: datetime = NOW) -> bytes:
    return issue(root, now).cert_pem or b""


def fault(cert_pem: bytes, root_pem: bytes, now: datetime = NOW) -> CertFault:
    """Return why a certificate is rejected."""
    with pytest.raises(CertificateError) as caught:
        verify_chain(cert_pem, root_pem, now)
    return caught.value.fault


def public_key(root: SigningCA) -> bytes:
    key = x509.load_pem_x509_certificate(root.cert_pem).public_key()
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


# Chains


def test_chain_to_one_of_several_roots() -> None:
    assert verify_chain(cert_of(ROOT), ROOT.cert_pem, NOW) == IDENTITY
    assert verify_chain(cert_of(ROOT), OTHER.cert_pem + ROOT.cert_pem, NOW) == IDENTITY
    assert fault(cert_of(OTHER), ROOT.cert_pem) is CertFault.FOREIGN


def test_dates_of_certificate_and_root() -> None:
    cert, late = cert_of(ROOT), NOW + timedelta(days=7301)
    assert verify_chain(cert, ROOT.cert_pem, NOW - timedelta(minutes=4)) == IDENTITY
    assert fault(cert, ROOT.cert_pem, NOW - 2 * HOUR) is CertFault.NOT_YET_VALID
    assert fault(cert, ROOT.cert_pem, NOW + timedelta(days=91)) is CertFault.EXPIRED
    assert fault(cert_of(ROOT, late), ROOT.cert_pem, late) is CertFault.EXPIRED


def test_chain_during_and_after_a_root_rotation() -> None:
    rotating = replace(OTHER, intermediates_pem=cross_signed_by_docker(OTHER, ROOT))
    node = issue(rotating)
    assert node.cert_pem is not None
    assert node.cert_pem.count(b"BEGIN CERTIFICATE") == 2
    for root in (ROOT, OTHER):
        assert verify_chain(node.cert_pem, root.cert_pem, NOW) == IDENTITY
        info = tls_info(replace(node, root_pem=root.cert_pem), NOW)
        assert info.cert_issuer_public_key == public_key(OTHER)
        assert info.trust_root == root.cert_pem
    assert fault(node.cert_pem, new_root(NOW).cert_pem) is CertFault.FOREIGN


def test_broken_chain() -> None:
    intermediate = cross_signed_by_docker(OTHER, ROOT)
    assert fault(cert_of(ROOT) + intermediate, ROOT.cert_pem) is CertFault.FOREIGN


def test_node_certificates_cannot_issue_others() -> None:
    node = issue(ROOT)
    assert node.cert_pem is not None
    issued = cert_of(SigningCA(cert_pem=node.cert_pem, key_pem=node.key_pem))
    assert fault(issued + node.cert_pem, ROOT.cert_pem) is CertFault.FOREIGN


@pytest.mark.parametrize(
    "extensions", [(), (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]),)]
)
def test_certificate_must_be_valid_for_servers(extensions: tuple[x509.ExtensionType, ...]) -> None:
    assert ROOT.key_pem is not None
    cert = new_certificate(
        "n",
        KEY,
        *extensions,
        issuer=x509.load_pem_x509_certificate(ROOT.cert_pem).subject,
        signer=load_pem_private_key(ROOT.key_pem, None),
        start=NOW,
        end=NOW + HOUR,
    )
    assert fault(cert, ROOT.cert_pem) is CertFault.PURPOSE


def test_roots_of_a_manager_are_checked() -> None:
    assert len(roots_untrusted(ROOT.cert_pem + OTHER.cert_pem, NOW)) == 2
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    ed25519_key = ed25519.Ed25519PrivateKey.generate()  # Docker supports only RSA and ECDSA
    for pem, now, expected in (
        (cert_of(ROOT), NOW, CertFault.FOREIGN),
        (cross_signed_by_docker(OTHER, ROOT), NOW, CertFault.FOREIGN),
        (ROOT.cert_pem, NOW + timedelta(days=7301), CertFault.EXPIRED),
        (b"nothing", NOW, CertFault.INVALID),
        (
            new_certificate("swarm-ca", ed25519_key, constraints, start=NOW, end=NOW + HOUR),
            NOW,
            CertFault.INVALID,
        ),
    ):
        with pytest.raises(CertificateError) as caught:
            roots_untrusted(pem, now)
        assert caught.value.fault is expected


# Parsing


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
def test_damaged_certificates_raise_only_certificate_errors() -> None:
    for damaged in changed_bytes(ROOT.cert_pem):
        with contextlib.suppress(CertificateError):
            issuer_of(damaged, ROOT.cert_pem, NOW)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_raise_certificate_errors(data: bytes) -> None:
    pem = b"-----BEGIN CERTIFICATE-----\n" + data + b"\n-----END CERTIFICATE-----\n"
    with pytest.raises(CertificateError):
        certificates_untrusted(pem)


@pytest.mark.parametrize("pem", [ROOT.cert_pem * 9, b"", b"-" * (64 * 1024 + 1)])
def test_size_of_bundles_is_limited(pem: bytes) -> None:
    with pytest.raises(CertificateError):
        certificates_untrusted(pem)


@pytest.mark.parametrize(
    "subject",
    [
        {NameOID.ORGANIZATION_NAME: "c", NameOID.COMMON_NAME: "n"},
        {NameOID.ORGANIZATIONAL_UNIT_NAME: "swarm-worker", NameOID.COMMON_NAME: "n"},
        {NameOID.ORGANIZATION_NAME: "c", NameOID.ORGANIZATIONAL_UNIT_NAME: "swarm-worker"},
        {
            NameOID.ORGANIZATION_NAME: "c",
            NameOID.ORGANIZATIONAL_UNIT_NAME: "root",
            NameOID.COMMON_NAME: "n",
        },
    ],
)
def test_subject_must_have_cluster_role_and_node(subject: dict[x509.ObjectIdentifier, str]) -> None:
    name = x509.Name([x509.NameAttribute(oid, value) for oid, value in subject.items()])
    cert = new_certificate(name, KEY, start=NOW, end=NOW + HOUR)
    with pytest.raises(CertificateError):
        identity_of(x509.load_pem_x509_certificate(cert))


# A node's own certificate


def test_tls_info_describes_the_issuer() -> None:
    info = tls_info(issue(ROOT), NOW)
    root = x509.load_pem_x509_certificate(ROOT.cert_pem)
    assert info.cert_issuer_subject == root.subject.public_bytes()
    # SEQUENCE { SET { SEQUENCE { OID 2.5.4.3, UTF8String "swarm-ca" } } }
    assert info.cert_issuer_subject == bytes.fromhex("30133111300f06035504030c08") + b"swarm-ca"
    assert info.cert_issuer_public_key == public_key(ROOT)
    with pytest.raises(PreconditionError):
        tls_info(Credentials(root_pem=ROOT.cert_pem), NOW)


def test_renewal_times_are_spread() -> None:
    pem = cert_of(ROOT)
    cert = x509.load_pem_x509_certificate(pem)
    validity = cert.not_valid_after_utc - cert.not_valid_before_utc
    rng = random.Random(7)
    parts = [(renewal_time(pem, rng) - cert.not_valid_before_utc) / validity for _ in range(500)]
    assert 0.5 <= min(parts) < 0.51
    assert 0.79 < max(parts) <= 0.8


def test_credentials_need_a_key_and_hide_it() -> None:
    with pytest.raises(InvalidArgumentError, match="given together"):
        Credentials(root_pem=ROOT.cert_pem, cert_pem=ROOT.cert_pem)
    assert "PRIVATE" not in repr(ROOT)
    assert "PRIVATE" not in repr(issue(ROOT))
    assert Credentials(root_pem=ROOT.cert_pem).identity is None
