"""Creates the ingress network of a new swarm."""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.default_encryption import with_default_encryption
from manager.cluster.networks import allocate_network
from manager.cluster.subnets import allocate_subnets, requested_subnets
from manager.store import Transaction
from swarm.model import Annotations, IPAMOptions, Network, NetworkSpec
from swarm.settings.routes import decode_routes, decode_sites


def create_first_ingress(
    tx: Transaction, network_id: str, *, routes: str, ipv6: bool, address: str = ""
) -> Network:
    """Create a new swarm's ingress network, avoiding the first node's own subnets.

    Args:
        tx: the first transaction.
        network_id: the new network's ID.
        routes: the first node's subnets, from :func:`swarm.settings.routes.encode_routes`.
        ipv6: whether nodes reach each other over IPv6, so that clients probably do, too.
        address: the first node's address.
    """
    spec = NetworkSpec(annotations=Annotations(name="ingress"), ingress=True, ipv6_enabled=ipv6)
    spec = with_default_encryption(tx, spec)
    sites = decode_sites(routes, address)
    configs = allocate_subnets(tx, requested_subnets(spec), decode_routes(routes), sites=sites)
    chosen = Network(id=network_id, spec=replace(spec, ipam=IPAMOptions(configs=configs)))
    # The spec names no subnet, so that the network can grow.
    return tx.create(replace(allocate_network(tx, chosen), spec=spec))
