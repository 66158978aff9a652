"""The addresses of the routing mesh as they appear to a host's firewall."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final

HOST_ADDRESSES: Final = {4: ip_address("169.254.6.5"), 6: ip_address("fd6f:7673:7761:726e::5")}
"""Source NAT addresses for clients that replies could not reach, such as 127.0.0.1."""

MESH_ADDRESSES: Final = {4: ip_address("172.30.192.0"), 6: ip_address("fd6f:7673:7761:726e::6")}
"""The destination of forwarded packets to ingress ports, by IP version.

Firewalls such as ufw-docker recognise containers by a private destination, which under Docker is in
172.16.0.0/12. This is the network address of the default outbound pool, so no container has it.
"""
