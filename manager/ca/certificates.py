"""Authorizes and issues node certificates.

Source: SwarmKit ``ca/server.go``.
"""

from __future__ import annotations

import hmac
from dataclasses import replace

from manager.clock import utc
from manager.cluster.cluster import certificate_validity
from manager.cluster.nodes import create_node, issued_certificate
from manager.store import Transaction
from swarm.contract import TOKEN_NEEDED
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.identity.authority import SigningCA
from swarm.identity.certs import PeerIdentity, Role
from swarm.identity.token import JoinToken, TokenError, matches_root
from swarm.model import Certificate, Cluster, NodeAvailability, NodeRole, RootCA


def issue_node_certificate(
    tx: Transaction,
    peer: PeerIdentity,
    *,
    csr: bytes,
    token: str,
    availability: NodeAvailability,
    new_id: str,
) -> str:
    """Issue a certificate to an existing or joining node, and return the node's ID.

    A member is recognised by its current certificate and gets its stored role, which is how a
    promotion takes effect. Everyone else, including removed nodes, needs a join token and gets
    ``new_id``.
    """
    cluster = tx.clusters.only()
    identity = peer.identity
    if (
        identity is not None
        and identity.cluster_id == cluster.id
        and identity.role in {Role.WORKER, Role.MANAGER}
        and identity.node_id not in cluster.blacklisted_certificates
    ):
        node = tx.nodes.get(identity.node_id)
        if node is None:
            raise NotFoundError(f"node {identity.node_id} is not a member of this cluster")
        certificate = sign_node_certificate(cluster, node.id, node.role, csr, tx.now)
        return tx.update(replace(node, certificate=certificate)).id
    role = role_of_token(cluster.root_ca, token)
    if role is None:
        reason = _why_invalid(cluster.root_ca, token)
        raise InvalidArgumentError(f"{TOKEN_NEEDED}: {reason}")
    certificate = sign_node_certificate(cluster, new_id, role, csr, tx.now)
    return create_node(tx, certificate, availability).id


def sign_node_certificate(
    cluster: Cluster, node_id: str, role: NodeRole, csr: bytes, now: int
) -> Certificate:
    """Sign a certificate request (PEM); ``now`` is the wall-clock time in nanoseconds."""
    certificate_role = Role.MANAGER if role is NodeRole.MANAGER else Role.WORKER
    chain = signing_ca(cluster).issue(
        csr,
        node_id=node_id,
        cluster_id=cluster.id,
        role=certificate_role,
        validity=certificate_validity(cluster),
        now=utc(now),
    )
    return issued_certificate(node_id, role, csr, chain)


def role_of_token(root: RootCA, token: str) -> NodeRole | None:
    """Return the role that a join token grants, or None if it is not valid.

    Both comparisons always run in constant time, to prevent timing attacks.
    """
    given = token.encode("utf-8", "surrogatepass")
    manager = hmac.compare_digest(given, root.join_tokens.manager.encode())
    worker = hmac.compare_digest(given, root.join_tokens.worker.encode())
    if manager:
        return NodeRole.MANAGER
    return NodeRole.WORKER if worker else None


def _why_invalid(root: RootCA, token: str) -> str:
    try:
        parsed = JoinToken.parse(token)
    except TokenError as error:
        return str(error)
    if not matches_root(parsed, root.ca_cert):
        return "this one belongs to another cluster"
    return "this one is mistyped, or has been replaced by a newer token"


def signing_ca(cluster: Cluster) -> SigningCA:
    """Return the CA that currently signs the cluster's certificates.

    During a root rotation this is the new one. Its certificates come with an intermediate that
    leads to the old root, which all nodes still trust.
    """
    root = cluster.root_ca
    if root.root_rotation is None:
        return SigningCA(cert_pem=root.ca_cert, key_pem=root.ca_key or None)
    return SigningCA(
        cert_pem=root.ca_cert,
        key_pem=root.root_rotation.ca_key or None,
        intermediates_pem=root.root_rotation.cross_signed_ca_cert,
    )


def trusted_roots(cluster: Cluster) -> bytes:
    """Return the root certificates that managers trust: both old and new during a rotation.

    Nodes only learn the new root at the end of the rotation. A manager that was down at that moment
    must still be able to verify the others.
    """
    root = cluster.root_ca
    if root.root_rotation is None:
        return root.ca_cert
    return root.ca_cert + root.root_rotation.ca_cert
