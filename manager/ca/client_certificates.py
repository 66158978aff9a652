"""Certificates for schedulers and other API clients: issued under a name, listed and revoked.

A revoked certificate is refused by its common name, like the certificate of a removed node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from manager.ca.certificates import signing_ca
from manager.clock import utc
from manager.cluster.annotations import check_name
from manager.cluster.cluster import REFUSE_AFTER_EXPIRY, expiry_of
from manager.store import Transaction
from swarm.errors import ConflictError, ExhaustedError, InvalidArgumentError, NotFoundError
from swarm.identity.certs import ROOT_NAME, Role
from swarm.model import BlacklistedCertificate, ClientCertificate, Cluster

MAX_CLIENTS: Final = 256
"""Valid certificates at a time."""

MIN_VALIDITY: Final = timedelta(hours=1)
DEFAULT_VALIDITY: Final = timedelta(days=90)
MAX_VALIDITY: Final = timedelta(days=365)

SERVER_VALIDITY: Final = timedelta(days=1)
MAX_NAMES: Final = 64
"""Names in the certificate of a server."""

_DOCKER_ROLES: Final = {"read-only": Role.READER, "full": Role.ADMINISTRATOR}


def issue_client_certificate(
    tx: Transaction,
    *,
    name: str,
    cn: str,
    csr: bytes,
    deploy: bool = False,
    docker: str = "",
    validity: timedelta = DEFAULT_VALIDITY,
) -> tuple[ClientCertificate, bytes]:
    """Issue a certificate under a name; return its record and the chain (PEM).

    ``cn`` identifies the client. With ``deploy`` it may also create services, with ``docker`` use Docker's API instead.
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
    role = _DOCKER_ROLES.get(docker, Role.DEPLOYER if deploy else Role.SCHEDULER)
    cluster = tx.clusters.only()
    valid = tuple(each for each in cluster.client_certificates if (each.expiry or 0) > tx.now)
    if any(each.name == name for each in valid):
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
    )
    client = ClientCertificate(
        name=name, cn=cn, issued_at=tx.now, expiry=expiry_of(chain), deploy=deploy, docker=docker
    )
    tx.update(replace(cluster, client_certificates=(*valid, client)))
    return client, chain


def revoke_client_certificate(tx: Transaction, name: str) -> None:
    """Remove a client certificate from the list, and refuse it until a week after it expires."""
    cluster = tx.clusters.only()
    revoked = [each for each in cluster.client_certificates if each.name == name]
    if not revoked:
        raise NotFoundError(f"client certificate {name} not found")
    refused = {
        each.cn: BlacklistedCertificate(expiry=(each.expiry or 0) + REFUSE_AFTER_EXPIRY)
        for each in revoked
    }
    tx.update(
        replace(
            cluster,
            client_certificates=tuple(
                each for each in cluster.client_certificates if each not in revoked
            ),
            blacklisted_certificates={**cluster.blacklisted_certificates, **refused},
        )
    )


def issue_server_certificate(
    cluster: Cluster, *, cn: str, csr: bytes, names: Sequence[str], now: datetime
) -> bytes:
    """Issue a certificate (PEM) for the server of Docker's API on a manager.

    It cannot serve as that of a manager: its role has no rights, and names of managers are refused.
    """
    if not 0 < len(names) <= MAX_NAMES:
        raise InvalidArgumentError(f"a server certificate must have 1 to {MAX_NAMES} names")
    if reserved := {ROOT_NAME, *Role} & set(names):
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
