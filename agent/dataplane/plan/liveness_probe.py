"""Builds the liveness probe, which a node's kernel answers even while its agent is down.

It is an ARP probe for the gateway address, which every router of a network owns. The reply goes to
the MAC address of a local endpoint, for which the remote router has a forwarding entry. ARP passes
every network policy, and a host that has lost its routers in a reboot does not reply. This module
does no I/O.

Source: RFC 5227 (probes), RFC 7348 (VXLAN); Linux ``net/ipv4/arp.c``, ``arp_process``.
"""

from __future__ import annotations

import functools
import struct
from typing import Final, NamedTuple

from agent.dataplane import names
from agent.dataplane.plan.liveness_detector import Path
from agent.dataplane.plan.probe_packet import VXLAN_FLAGS
from agent.dataplane.plan.wanted import WantedNetwork, WantedNetworks
from swarm.util.ip import IPAddress

MAX_NETWORKS: Final = 3
"""Maximum number of networks on which one path is probed."""

_VXLAN: Final = struct.Struct("!II")  # flags, VNI
_ARP_REQUEST: Final = bytes.fromhex("0806 0001 0800 06 04 0001")  # from the Ethernet type on


class Origin(NamedTuple):
    """The subnet on which a probe is sent, and the local MAC address that gets the answer."""

    vni: int
    gateway: bytes
    mac: bytes


Origins = dict[Path, list[Origin]]
"""The origins from which each path can be probed."""


def origins(
    networks: WantedNetworks, ingress_id: str | None, ingress_address: IPAddress | None
) -> Origins:
    """Return the paths that can be probed, using the oldest networks shared with each peer."""
    by_path: Origins = {}
    for network_id, network in networks.items():
        origin = _origin(network, ingress_address if network_id == ingress_id else None)
        if origin is None:
            continue
        for vtep in _answering_peers(network):
            chosen = by_path.setdefault(Path(vtep, network.requested.encrypted), [])
            if len(chosen) < MAX_NETWORKS:
                chosen.append(origin)
    return by_path


def _answering_peers(network: WantedNetwork) -> set[IPAddress]:
    """Return a network's peers, except those that may be Docker engines.

    A host that migrates to or from Docker has endpoints of both kinds for a while.
    """
    remote = list(network.peers.examples())
    engines = {endpoint.vtep for endpoint in remote if not endpoint.answers_probes}
    return {endpoint.vtep for endpoint in remote} - engines


def _origin(network: WantedNetwork, node_address: IPAddress | None) -> Origin | None:
    """Return the origin of a network's probes, or None if it has no local IPv4 address.

    Probes come from the address that peers have known longest: this node's own on the ingress
    network, and otherwise that of the oldest local endpoint.
    """
    if node_address is not None:
        senders = [(node_address, "")]
    else:
        endpoints = network.endpoints.values()
        senders = [(endpoint.addresses[0].ip, endpoint.mac) for endpoint in endpoints]
    for ip, mac in senders:
        subnet = network.requested.subnet_of(ip)
        if ip.version != 4 or subnet is None:
            continue
        vni = network.requested.vni_of(subnet)
        source = _packed(mac or names.vxlan_mac(network.settings.vtep, vni))
        return Origin(vni, subnet.gateway.packed, source)
    return None


@functools.lru_cache(maxsize=4096)
def packet(origin: Origin, vtep: IPAddress) -> bytes:
    """Return a liveness probe for the peer at ``vtep``, from its VXLAN header on."""
    destination = _packed(names.vxlan_mac(vtep, origin.vni))
    unspecified = bytes(4 + 6)  # the sender's IP address and the target's MAC address
    request = _ARP_REQUEST + origin.mac + unspecified + origin.gateway
    return _VXLAN.pack(VXLAN_FLAGS, origin.vni << 8) + destination + origin.mac + request


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))
