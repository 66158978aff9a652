"""The packet that a node's kernel answers through the tunnel, also while its agent is absent. Pure.

It is an ARP probe for the gateway, which every router has as an address of its own. The answer goes to the MAC address of
an endpoint on this node, for which that router has a forwarding entry. ARP passes every network policy, and a host that
has lost its routers in a reboot does not answer.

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
    """Return the UDP payload for a node; None if this one has no IPv4 address on the network.

    The sender is what that node has known for the longest time: this node itself on the ingress network, and otherwise
    its oldest endpoint.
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
