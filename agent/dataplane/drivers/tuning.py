"""Sets the sysctls of a container's new interface. Runs in the container's network namespace.

Each is set once, and only if the user has not chosen a value. None is ever repaired.
"""

from __future__ import annotations

import socket
from typing import Final

from agent.dataplane.plan.objects import ContainerInterface
from agent.linux.rtnetlink import Link, RouteSocket, prevent_link_local, set_arp_retries
from agent.linux.sysctl import IpSysctls

ARP_INTERVAL: Final = 20
"""Interval between a container's ARP retries on a routed network, in milliseconds.

A container may reply to a new remote container before its node has learned that address. The
kernel's default interval would delay the reply by a second. The requests only reach the router.
"""

ARP_ATTEMPTS: Final = 50
"""Number of ARP requests after which an address is considered unreachable."""

ARP_SYSCTLS: Final = {"retrans_time_ms": ARP_INTERVAL, "mcast_solicit": ARP_ATTEMPTS}
"""The ARP interval and attempts, by their names in ``net/ipv4/neigh/INTERFACE``."""


def enable_ipv6(wanted: ContainerInterface, link: Link) -> bool:
    """Enable IPv6 on an interface unless the user has disabled it. Return whether it is enabled."""
    if link.ipv6:
        return True
    path = f"net/ipv6/conf/{link.name}/disable_ipv6"
    with IpSysctls() as sysctls:
        # Older engines disable IPv6 by default, but enable it on a link that they set up with it.
        is_off_everywhere = link.up and sysctls.read("net/ipv6/conf/default/disable_ipv6") == "1"
        if is_off_everywhere or "ipv6.conf.disable_ipv6" in wanted.user_sysctls:
            return False
        sysctls.write(path, "0")
    return True


def tune_for_router(wanted: ContainerInterface, link: Link, netlink: RouteSocket) -> None:
    """Tune an interface whose only neighbour is a router."""
    chosen = wanted.user_sysctls
    with IpSysctls() as sysctls:
        if wanted.ipv6:
            # Duplicate address detection could only delay the addresses that the container adds.
            path = f"net/ipv6/conf/{link.name}/accept_dad"
            if "ipv6.conf.accept_dad" not in chosen and sysctls.read(path) == "1":
                sysctls.write(path, "0")
        elif link.ipv6 and not link.up:
            # A link-local address is useless. Disabling IPv6 would prevent it too, but opening
            # sysctls takes longer with each network namespace on the host: 3 ms with 1000.
            netlink.request(prevent_link_local(link.index))
        # The two ARP settings only make sense together.
        is_chosen = any(f"ipv4.neigh.{name}" in chosen for name in (*ARP_SYSCTLS, "retrans_time"))
        if is_chosen or (link.up and _has_own_arp_settings(link, sysctls)):
            return
    netlink.results([set_arp_retries(link.index, interval=ARP_INTERVAL, attempts=ARP_ATTEMPTS)])


def _has_own_arp_settings(link: Link, sysctls: IpSysctls) -> bool:
    """Return whether a link differs from ``lo``. A container has no ``default`` to compare with."""
    return any(
        sysctls.read(f"net/ipv4/neigh/{link.name}/{name}")
        != sysctls.read(f"net/ipv4/neigh/lo/{name}")
        for name in ARP_SYSCTLS
    )


def widen_sctp_scope() -> None:
    """Let SCTP use private addresses with public peers, unless the user has set a policy.

    Otherwise, a server that also has IPv6 or public addresses leaves its ingress address out of an
    association with such a client, and aborts it at the next packet.
    """
    try:
        socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP).close()
    except OSError:  # The kernel could not load its SCTP module.
        return
    path, default, with_private = "net/sctp/addr_scope_policy", "1", "2"
    with IpSysctls() as sysctls:
        if sysctls.read(path) == default:
            sysctls.write(path, with_private)
