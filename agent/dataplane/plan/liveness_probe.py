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
from agent.dataplane.plan.probe_packet import VXLAN_FLAGS
from agent.dataplane.plan.wanted import WantedNetwork
from swarm.util.ip import IPAddress

_VXLAN: Final = struct.Struct("!II")  # flags, VNI
_ARP_REQUEST: Final = bytes.fromhex("0806 0001 0800 06 04 0001")  # from the Ethernet type on


def packet(network: WantedNetwork, vtep: IPAddress, *, is_ingress: bool) -> bytes | None:
    """Return a liveness probe for ``vtep``, or None if the network has no local IPv4 address.

    The probe comes from the address that the peer has known longest: this node's own on the ingress
    network, and otherwise that of the oldest local endpoint.
    """
    if is_ingress:
        senders = [(ip, "") for ip in network.vips]
    else:
        endpoints = network.endpoints.values()
        senders = [(endpoint.addresses[0].ip, endpoint.mac) for endpoint in endpoints]
    for ip, mac in senders:
        subnet = network.requested.subnet_of(ip)
        if ip.version != 4 or subnet is None:
            continue
        vni = network.requested.vni_of(subnet)
        source = _packed(mac or names.vxlan_mac(network.settings.vtep, vni))
        destination = _packed(names.vxlan_mac(vtep, vni))
        unspecified = bytes(4 + 6)  # the sender's IP address and the target's MAC address
        request = _ARP_REQUEST + source + unspecified + subnet.gateway.packed
        return _VXLAN.pack(VXLAN_FLAGS, vni << 8) + destination + source + request
    return None


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))
