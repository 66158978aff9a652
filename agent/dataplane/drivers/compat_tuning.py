"""Compatibility with 0.6: undoes its tuning of running containers on bridged networks."""

from __future__ import annotations

import contextlib

from agent.dataplane.drivers.tuning import ARP_SYSCTLS
from agent.dataplane.names import ROUTER_LINK_LOCAL
from agent.dataplane.plan.objects import ContainerInterface
from agent.linux.rtnetlink import RouteSocket, delete_neighbour
from agent.linux.sysctl import IpSysctls
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns


def undo(interface: ContainerInterface) -> None:
    """Restore an interface's default sysctls, if it still has the ARP settings of 0.6."""
    name = interface.name
    # The container may have ended. Otherwise the next start of the daemon tries again.
    with contextlib.suppress(SwarmError), in_netns(interface.netns), IpSysctls() as sysctls:
        for key, number in ARP_SYSCTLS.items():
            if sysctls.read(f"net/ipv4/neigh/{name}/{key}") != str(number):
                return
        tuned = {"addr_gen_mode": "1"}
        if interface.ipv6:
            tuned = {"accept_ra": "0", "accept_dad": "0"}
            with RouteSocket() as netlink:
                netlink.request(delete_neighbour(netlink.index(name), ROUTER_LINK_LOCAL.ip))
        for key, value in tuned.items():
            path = f"net/ipv6/conf/{name}/{key}"
            if sysctls.read(path) == value:
                _copy(sysctls, f"net/ipv6/conf/default/{key}", path)
        for key in ARP_SYSCTLS:
            _copy(sysctls, f"net/ipv4/neigh/lo/{key}", f"net/ipv4/neigh/{name}/{key}")


def _copy(sysctls: IpSysctls, source: str, target: str) -> None:
    if value := sysctls.read(source):
        sysctls.write(target, value)
