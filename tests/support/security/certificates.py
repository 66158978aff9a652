"""Certificates for tests, and fixtures that provide them."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import NameOID

from swarm.identity.authority import SigningCA, new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Role

CLUSTER = "c" * 25
MANAGER = "m" * 25
WORKER = "w" * 25


def new_certificate(
    subject: x509.Name | str,
    key: Any,
    *extensions: x509.ExtensionType,
    signer: Any = None,
    issuer: x509.Name | None = None,
    start: datetime,
    end: datetime,
) -> bytes:
    """Create a certificate (PEM) that :mod:`swarm.identity.authority` would not issue.

    The default is self-signed.
    """
    if isinstance(subject, str):
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer or subject)
        .public_key(key.public_key() if hasattr(key, "public_key") else key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
    )
    for each in extensions:
        builder = builder.add_extension(each, critical=isinstance(each, x509.BasicConstraints))
    signer = signer or key
    algorithm = None if isinstance(signer, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.sign(signer, algorithm).public_bytes(Encoding.PEM)


def changed_bytes(pem: bytes) -> Iterator[bytes]:
    """Yield a PEM document with each byte of its content changed in several ways."""
    begin, *body, end = pem.decode().strip().splitlines()
    der = base64.b64decode("".join(body))
    for position, byte in enumerate(der):
        for other in {0, 1, 5, 0x7F, 0xFF, byte ^ 1, byte ^ 0x80} - {byte}:
            damaged = der[:position] + bytes((other,)) + der[position + 1 :]
            yield f"{begin}\n{base64.b64encode(damaged).decode()}\n{end}\n".encode()


def cross_signed_by_docker(root: SigningCA, signer: SigningCA) -> bytes:
    """Cross-sign a root certificate without an authority key id, as Docker's managers do."""
    assert signer.key_pem is not None
    cert = x509.load_pem_x509_certificate(root.cert_pem)
    return new_certificate(
        cert.subject,
        cert.public_key(),
        *(each.value for each in cert.extensions),
        signer=load_pem_private_key(signer.key_pem, None),
        start=cert.not_valid_before_utc,
        end=cert.not_valid_after_utc,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """The root CA of a cluster."""

    root: SigningCA
    cluster_id: str = CLUSTER

    def member(
        self,
        role: Role,
        node_id: str,
        *,
        now: datetime | None = None,
        validity: timedelta = timedelta(days=90),
    ) -> Credentials:
        key, csr = new_key_and_csr()
        cert = self.root.issue(
            csr,
            node_id=node_id,
            cluster_id=self.cluster_id,
            role=role,
            validity=validity,
            now=now or datetime.now(UTC),
        )
        return Credentials(root_pem=self.root.cert_pem, cert_pem=cert, key_pem=key)

    def rotating(self, *, by: SigningCA | None = None) -> Cluster:
        """Return the cluster with a new root, cross-signed as by Docker's managers.

        The signer is ``by``, or else the current root.
        """
        root = new_root(datetime.now(UTC))
        between = cross_signed_by_docker(root, by or self.root)
        return replace(self, root=replace(root, intermediates_pem=between))

    @property
    def no_certificate(self) -> Credentials:
        return Credentials(root_pem=self.root.cert_pem)


@pytest.fixture(scope="session")
def cluster() -> Cluster:
    return Cluster(root=new_root(datetime.now(UTC)))


@pytest.fixture(scope="session")
def foreign() -> Cluster:
    return Cluster(root=new_root(datetime.now(UTC)))


@pytest.fixture
def manager(cluster: Cluster) -> Credentials:
    return cluster.member(Role.MANAGER, MANAGER)


@pytest.fixture
def worker(cluster: Cluster) -> Credentials:
    return cluster.member(Role.WORKER, WORKER)
