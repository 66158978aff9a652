"""Names and numbers by which the data plane recognises its kernel objects.

They are derived from ids alone, so that a restarted agent finds what the previous one created.
"""

from __future__ import annotations

import hashlib
from ipaddress import IPv6Interface
from typing import Final

from swarm.util.ip import IPAddress

HOST_SCOPE: Final = ""
"""The scope name of the host's network namespace. A router's scope is the router's name."""

IPSEC_SCOPE: Final = "ipsec"
"""The name of the IPsec namespace, and of its scope. Its file lies among the routers'."""

TABLE: Final = "overswarm"
"""Name of the main nftables tables in routers, and of the host's table for outbound access."""
FORWARD_TABLE: Final = "overswarm-forward"
"""The nftables table that restricts forwarding on hosts where it was disabled before."""
BRIDGES_TABLE: Final = "overswarm-bridges"
"""The nftables table that closes Docker's bridges to outbound IPv6, where Docker does not."""
TUNNEL_TABLE: Final = "overswarm-tunnel"
ESP_TABLE: Final = "overswarm-esp"
"""The host's nftables tables that pass ESP to and from the IPsec namespace."""
TIMEOUTS_TABLE: Final = "overswarm-timeouts"
LIVENESS_TABLE: Final = "overswarm-liveness"
"""The host's nftables table that reports paths in use and answers to liveness probes."""
LIVENESS_LOG_GROUP: Final = 0x6F76
"""The NFLOG group that receives the reports of the liveness table."""
REPLIES_TABLE: Final = "overswarm-replies"
"""The nftables table that corrects the source of a container's replies to mesh clients."""
MULTICAST_TABLE: Final = "overswarm-multicast"
"""The nftables table that copies multicast and broadcast packets in a router."""
SERVICES_TABLE: Final = "overswarm-services"
"""The load balancer's nftables table in a router."""
MESH_TABLE: Final = "overswarm-ports"
"""The host's nftables table for published ports."""
SERVICE_RESETS_TABLE: Final = "overswarm-service-resets"
"""The nftables table in a router that resets the waiting clients of virtual addresses."""
PORT_RESETS_TABLE: Final = "overswarm-port-resets"
"""The nftables table in the ingress router that resets the waiting clients of published ports."""
MESH_MARK_TABLE: Final = "overswarm-mesh"
"""The nftables table that marks routing mesh packets, on the host and in the ingress router."""

WATCH_TABLE: Final = "overswarm-watch"
"""The prefix of the temporary nftables tables that follow test packets and tunnel probes."""

VXLAN_PREFIX: Final = "vx-"
ENCRYPTED_PREFIX: Final = f"{VXLAN_PREFIX}s"
"""Begins the names of the VXLAN devices whose sockets are in the IPsec namespace."""
PORT_PREFIX: Final = "ep"
OUTBOUND_PREFIX: Final = "gw"
MESH_PEER: Final = "host0"
"""The ingress router's end of its link to the host."""
IPSEC_DEVICE: Final = "ovesp0"
"""The host's end of its link to the IPsec namespace."""
IPSEC_PEER: Final = "esp0"
"""The IPsec namespace's end of that link."""
BRIDGE: Final = "br0"
"""The bridge in the router of a bridged network."""
RESPONDER: Final = "responder"
"""The port of that bridge that answers ARP requests and neighbour solicitations."""
RESPONDER_VNI: Final = 1
RESPONDER_PORT: Final = 8472
"""The UDP port of the responder, whose socket is inside the router."""

DEVICE_GROUP: Final = 0x6F76
"""Interface group of the data plane's devices, so that one request can delete them all."""
ROUTE_PROTOCOL: Final = 83
"""The ``rtm_protocol`` value that identifies the data plane's routes."""
MESH_PROTOCOL: Final = 84
"""``rtm_protocol`` of the load balancer's routes."""
OPTIONS_PROTOCOL: Final = 85
"""``rtm_protocol`` of the routes that a network's options add to containers."""
RESERVATION_PROTOCOL: Final = 86
"""``rtm_protocol`` of the host's routes that keep Docker out of the overlay networks' subnets."""
IPSEC_PROTOCOL: Final = 87
"""``rtm_protocol`` of the route in :data:`IPSEC_ROUTING_TABLE`."""

IPSEC_ROUTING_TABLE: Final = 0x6F77
"""The routing table that keeps a restricted host from forwarding the IPsec namespace's packets."""

ESP_PORT: Final = 61400
"""The UDP port on which the IPsec namespace receives ESP in UDP. It never appears on the wire."""
ESP_MARK: Final = 0x6007_0003
"""The mark of a packet from the IPsec namespace, until the host's output hook begins."""
IPSEC_REQID: Final = 0xD0C4E3
"""``reqid`` of all IPsec associations; Docker's engines use the same."""
PLAIN_SOURCE_PORTS: Final = (32768, 60999)
"""First and last UDP source port of unencrypted networks. This is the kernel's default."""
ENCRYPTED_SOURCE_PORTS: Final = (0xF000, 0xFFFF)
"""First and last UDP source port of encrypted networks.

A single masked IPsec selector matches the range.
"""
SOURCE_PORTS_IN_USE: Final = 64
"""Number of UDP source ports that a new VXLAN device uses.

Several are needed to spread the load over links and CPUs, but each takes a conntrack entry per peer
on both hosts.
"""
TUNNEL_ZONE: Final = 0x6F75
"""The host's conntrack zone for packets to the data path port."""
TEST_PACKET_MARK: Final = 0x6007_0002
"""The mark of test packets in a router's forward hook. Policies do not record them as flows."""

BROADCAST_MAC: Final = "ff:ff:ff:ff:ff:ff"
DEFAULT_MAC: Final = "00:00:00:00:00:00"
"""Identifies a VXLAN device's forwarding entries for all frames that have no other entry."""

ROUTER_LINK_LOCAL: Final = IPv6Interface("fe80::1/64")
"""The router's address on each container's link, and the container's IPv6 next hop."""


def source_ports(*, encrypted: bool) -> tuple[int, int]:
    """Return the UDP source port range of a new VXLAN device, with an exclusive end."""
    first, _ = ENCRYPTED_SOURCE_PORTS if encrypted else PLAIN_SOURCE_PORTS
    return first, first + SOURCE_PORTS_IN_USE


def router_name(network_id: str) -> str:
    return network_id[:12]


def vxlan_name(vni: int, *, encrypted: bool = False) -> str:
    return f"{ENCRYPTED_PREFIX if encrypted else VXLAN_PREFIX}{vni:06x}"


def port_name(endpoint_id: str) -> str:
    """Return the name of the router's end of an endpoint's veth pair."""
    return f"{PORT_PREFIX}{endpoint_id[:12]}"


def outbound_name(endpoint_id: str) -> str:
    """Return the name of the host's end of an endpoint's outbound interface."""
    return f"{OUTBOUND_PREFIX}{endpoint_id[:12]}"


def _mac(seed: str) -> str:
    # 6e: unicast, locally administered, and never Docker's 02:42.
    digest = hashlib.sha256(seed.encode()).digest()
    return ":".join(f"{byte:02x}" for byte in (0x6E, *digest[:5]))


def vxlan_mac(vtep: IPAddress, vni: int) -> str:
    """Return the MAC of a node's VXLAN device.

    It differs between nodes, because a VXLAN device drops frames whose inner source MAC is its own.

    Source: Linux ``drivers/net/vxlan/vxlan_core.c``, ``vxlan_set_mac``.
    """
    return _mac(f"vxlan {vtep} {vni}")


def router_mac(network_id: str) -> str:
    """Return the MAC address that a router uses on its links to containers.

    It is the same on each container's link, so a container's ARP entries stay valid if the link is
    created anew.
    """
    return _mac(f"router {network_id}")


def outbound_mac(endpoint_id: str) -> str:
    return _mac(f"leg {endpoint_id}")


def outbound_host_mac(endpoint_id: str) -> str:
    """Return the MAC of the host's end of an outbound interface.

    Each has its own, because tools such as cloud-init identify the host's interfaces by their MACs.
    """
    return _mac(f"exit {endpoint_id}")
