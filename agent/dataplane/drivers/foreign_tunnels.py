"""Finds the VXLAN devices of other programs in the calling thread's network namespace."""

from __future__ import annotations

from typing import Final

from agent.dataplane.plan.tunnel_rules import ForeignTunnel
from agent.linux.rtnetlink import RouteSocket

_DEFAULT_ENTRY: Final = "00:00:00:00:00:00"


def find(port: int, version: int) -> frozenset[ForeignTunnel]:
    """Return the VXLAN tunnels that use this UDP port and IP version.

    Overswarm's own devices are not included, because they are in other namespaces.
    """
    tunnels = set()
    with RouteSocket() as netlink:
        for link in netlink.links_of_kind("vxlan"):
            if link.port != port:
                continue
            entries = list(netlink.fdb_entries(link.index))
            remotes = frozenset(ip for _, ip in entries)
            if any(ip and ip.version != version for ip in (link.local, *remotes)):
                continue
            # Other devices learn their remotes from packets, or from a routing daemon.
            is_static = any(mac == _DEFAULT_ENTRY and not ip.is_multicast for mac, ip in entries)
            tunnels.add(ForeignTunnel(link.vni, remotes if is_static else frozenset()))
    return frozenset(tunnels)
