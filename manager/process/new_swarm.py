"""Creates the initial objects of a new swarm, for ``swarm init``."""

from __future__ import annotations

import secrets

from manager.ca.certificates import sign_node_certificate
from manager.cluster.cluster import new_cluster
from manager.cluster.ingress import create_first_ingress
from manager.cluster.nodes import create_node
from manager.config import ManagerConfig
from manager.store import Transaction
from swarm.identity.authority import SigningCA
from swarm.identity.certs import Identity
from swarm.identity.ids import new_id
from swarm.model import NodeAvailability, NodeRole


def create_swarm(
    tx: Transaction, config: ManagerConfig, identity: Identity, *, root: SigningCA, csr: bytes
) -> bytes:
    """Create the cluster object, the ingress network and the first node.

    Returns the certificate chain (PEM) for the first manager's certificate request.
    """
    cluster = new_cluster(
        config, cluster_id=identity.cluster_id, root=root, entropy=secrets.token_bytes
    )
    tx.create(cluster)
    ipv6 = config.advertise_addr.startswith("[")
    address, _, _ = config.advertise_addr.rpartition(":")
    create_first_ingress(tx, new_id(), routes=config.host_routes, ipv6=ipv6, address=address)
    certificate = sign_node_certificate(cluster, identity.node_id, NodeRole.MANAGER, csr, tx.now)
    create_node(tx, certificate, NodeAvailability[config.availability.name])
    return certificate.certificate
