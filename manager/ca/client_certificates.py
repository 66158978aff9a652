"""Issues, renews and revokes named certificates for schedulers and other API clients.

A revoked certificate is refused by its common name, like the certificate of a removed node.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from manager.ca.certificates import signing_ca
from manager.clock import utc
from manager.cluster.annotations import check_name
from manager.cluster.cluster import REFUSE_AFTER_EXPIRY, expiry_of
from manager.store import Transaction
from swarm.errors import (
    ConflictError,
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
)
from swarm.identity.certs import (
    ROOT_NAME,
    CertificateError,
    Identity,
    Role,
    is_issued_by,
    is_renewable,
    verify_chain,
)
from swarm.model import BlacklistedCertificate, ClientCertificate, Cluster
from swarm.util.durations import SECOND

MAX_CLIENTS: Final = 256
"""Maximum number of valid client certificates in a cluster."""

MIN_VALIDITY: Final = timedelta(hours=1)
DEFAULT_VALIDITY: Final = timedelta(days=90)
MAX_VALIDITY: Final = timedelta(days=365)

SERVER_VALIDITY: Final = timedelta(days=1)
MAX_NAMES: Final = 64
"""Maximum number of host names and addresses in a server certificate."""

_DOCKER_ROLES: Final = {"read-only": Role.READER, "full": Role.ADMINISTRATOR}


def issue_client_certificate(
    tx: Transaction,
    *,
    name: str,
    cn: str,
    csr: bytes,
    deploy: bool = False,
    docker: str = "",
    no_renew: bool = False,
    validity: timedelta = DEFAULT_VALIDITY,
) -> tuple[ClientCertificate, bytes]:
    """Issue a named client certificate, and return its record and PEM chain.

    ``cn`` identifies the client, which has a scheduler's rights by default. ``deploy`` also lets it
    create services. ``docker`` grants access to the Docker API instead. With ``no_renew``, the
    client's access ends when this certificate expires.
    """
    check_name(name)
    if not csr:
        raise InvalidArgumentError("the certificate request is empty")
    if not MIN_VALIDITY <= validity <= MAX_VALIDITY:
        raise InvalidArgumentError(
            "a client certificate must be valid for at least one hour and at most one year"
        )
    if docker and (deploy or docker not in _DOCKER_ROLES):
        raise InvalidArgumentError("access to the Docker API must be 'read-only' or 'full'")
    scheduler_role = Role.DEPLOYER if deploy else Role.SCHEDULER
    role = _DOCKER_ROLES.get(docker, scheduler_role)
    cluster = tx.clusters.only()
    valid = tuple(record for record in cluster.client_certificates if (record.expiry or 0) > tx.now)
    if any(record.name == name for record in valid):
        raise ConflictError(
            f"client certificate {name} already exists; revoke it first, or choose another name"
        )
    if len(valid) >= MAX_CLIENTS:
        raise ExhaustedError(f"there are {MAX_CLIENTS} valid client certificates; revoke some")
    chain = signing_ca(cluster).issue(
        csr,
        node_id=cn,
        cluster_id=cluster.id,
        role=role,
        validity=validity,
        now=utc(tx.now),
        is_renewable=not no_renew,
    )
    client = ClientCertificate(
        name=name,
        cn=cn,
        issued_at=tx.now,
        expiry=expiry_of(chain),
        deploy=deploy,
        docker=docker,
        no_renew=no_renew,
        root_digest=_signing_root_digest(cluster),
    )
    tx.update(replace(cluster, client_certificates=(*valid, client)))
    return client, chain


def names_with_replaced_root(cluster: Cluster) -> list[str]:
    """Return the names of the client certificates that a root rotation has ended, or will end."""
    signing = _signing_root_digest(cluster)
    return [record.name for record in with_root_digests(cluster) if record.root_digest != signing]


def with_root_digests(cluster: Cluster) -> tuple[ClientCertificate, ...]:
    """Return the records of the client certificates, each with the digest of its root."""
    # Stored data: before 0.9, the records lacked it, so assume the current root.
    current = hashlib.sha256(cluster.root_ca.ca_cert).hexdigest()
    return tuple(
        replace(record, root_digest=record.root_digest or current)
        for record in cluster.client_certificates
    )


def _signing_root_digest(cluster: Cluster) -> str:
    root = cluster.root_ca.root_rotation or cluster.root_ca
    return hashlib.sha256(root.ca_cert).hexdigest()


def renew_client_certificate(tx: Transaction, caller: Identity | None, cert_pem: bytes) -> bytes:
    """Issue a client's certificate again, and return the new PEM chain.

    The certificate is verified here, because a connection can outlast its expiry and a rotation of
    the root. Neither must be undone by a renewal.
    """
    if not cert_pem:
        raise InvalidArgumentError("the request must contain the current certificate")
    cluster = tx.clusters.only()
    try:
        if not is_renewable(cert_pem):
            raise _not_renewable("it was issued with --no-renew")
        identity = verify_chain(cert_pem, cluster.root_ca.ca_cert, utc(tx.now))
    except CertificateError as error:
        raise _not_renewable(str(error)) from error
    if identity != caller:
        raise PermissionDeniedError("a client may renew only its own certificate")
    rotation = cluster.root_ca.root_rotation
    if rotation is not None and not is_issued_by(cert_pem, rotation.ca_cert):
        raise _not_renewable("its root CA is being replaced")
    records = {record.cn: record for record in cluster.client_certificates}
    record = records.get(identity.node_id)
    if record is None:
        raise _not_renewable("the managers do not list it")
    chain = signing_ca(cluster).renew(cert_pem, utc(tx.now))
    records[record.cn] = replace(record, expiry=max(record.expiry or 0, expiry_of(chain) or 0))
    tx.update(replace(cluster, client_certificates=tuple(records.values())))
    return chain


def _not_renewable(reason: str) -> PermissionDeniedError:
    return PermissionDeniedError(
        f"the certificate cannot be renewed: {reason}; get another with 'swarm client-cert create'"
    )


def revoke_client_certificate(tx: Transaction, name: str) -> None:
    """Revoke a client certificate. It stays blacklisted until all its renewals have expired."""
    cluster = tx.clusters.only()
    revoked = [record for record in cluster.client_certificates if record.name == name]
    if not revoked:
        raise NotFoundError(f"client certificate {name} not found")
    # After a restore, the client may have a renewal that its record does not show.
    latest_expiry = tx.now + int(MAX_VALIDITY.total_seconds()) * SECOND
    refused = {
        record.cn: BlacklistedCertificate(expiry=latest_expiry + REFUSE_AFTER_EXPIRY)
        for record in revoked
    }
    tx.update(
        replace(
            cluster,
            client_certificates=tuple(
                record for record in cluster.client_certificates if record not in revoked
            ),
            blacklisted_certificates={**cluster.blacklisted_certificates, **refused},
        )
    )


def issue_server_certificate(
    cluster: Cluster, *, cn: str, csr: bytes, names: Sequence[str], now: datetime
) -> bytes:
    """Issue a PEM server certificate for the Docker API on a manager.

    It cannot be used to impersonate a manager: its role has no rights, and the names reserved for
    managers are rejected.
    """
    if not 0 < len(names) <= MAX_NAMES:
        raise InvalidArgumentError(f"a server certificate must have 1 to {MAX_NAMES} names")
    reserved = {ROOT_NAME, *Role} & set(names)
    if reserved:
        raise InvalidArgumentError(f"invalid server name {min(reserved)}")
    return signing_ca(cluster).issue(
        csr,
        node_id=cn,
        cluster_id=cluster.id,
        role=Role.API,
        validity=SERVER_VALIDITY,
        now=now,
        hosts=names,
    )
