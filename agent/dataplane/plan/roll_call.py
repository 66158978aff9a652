"""Builds the liveness probe, which a node's kernel answers even while its agent is down.

It is an ARP probe for the gateway address, which every router of a network owns. The reply goes to
the MAC address of a local endpoint, for which the remote router has a forwarding entry. ARP passes
every network policy, and a host that has lost its routers in a reboot does not reply. This module
does no I/O.

Source: RFC 5227 (probes), RFC 7348 (VXLAN); Linux ``net/ipv4/arp.c``, ``arp_process``.
"""

from __future__ import annotations

import struct
from typing import Final

from agent.dataplane import names
from agent.dataplane.plan.wanted import WantedNetwork
from swarm.util.ip import IPAddress

_VXLAN: Final = struct.Struct("!II")  # flags, VNI
_HAS_VNI: Final = 0x08 << 24
_ARP_REQUEST: Final = bytes.fromhex("0806 0001 0800 06 04 0001")  # from the Ethernet type on


def packet(network: WantedNetwork, vtep: IPAddress, *, is_ingress: bool) -> bytes | None:
    """Return a liveness probe for ``vtep``, or None if the network has no local IPv4 address.

    The probe comes from the address that the peer has known longest: this node's own on the ingress
    network, and otherwise that of the oldest local endpoint.
    """
    known = [(each.addresses[0].ip, each.mac) for each in network.endpoints.values()]
    for ip, mac in [(ip, "") for ip in network.vips] if is_ingress else known:
        if ip.version == 4 and (subnet := network.requested.subnet_of(ip)) is not None:
            vni = network.requested.vni_of(subnet)
            source = _packed(mac or names.vxlan_mac(network.settings.vtep, vni))
            frame = _packed(names.vxlan_mac(vtep, vni)) + source + _ARP_REQUEST
            unknown = bytes(4 + 6)  # the sender's IP address, and the target's MAC address
            return (
                _VXLAN.pack(_HAS_VNI, vni << 8) + frame + source + unknown + subnet.gateway.packed
            )
    return None


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))
