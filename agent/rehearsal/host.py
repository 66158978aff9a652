"""Examines the real host, and replaces it with temporary namespaces for the rehearsal."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from agent.dataplane import DataplaneSettings
from agent.dataplane.drivers.host_routes import host_routes
from agent.dataplane.kernel.features import try_features
from agent.dataplane.kernel.kernel import find_underlay
from agent.dataplane.mtu import ETHERNET_MTU
from agent.linux import rtnetlink
from agent.networks.network import is_overlay
from agent.rehearsal.findings import Findings, Subject
from swarm.errors import HostError
from swarm.linux import libc
from swarm.linux.netns import own_netns
from swarm.model import Network
from swarm.reports.migration import Code
from swarm.settings.routes import overlap_warning

_ON_DEMAND: Final = frozenset({"encrypted networks", "multicast"})
"""Functionality that the data plane requires only when it creates a network that uses it."""

_UNDERLAY: Final = "underlay"


def try_kernel(node: Subject, findings: Findings, *, ipv6: bool) -> None:
    """Test the kernel features that any swarm may need, even one without tasks."""
    for feature in try_features(ipv6=ipv6):
        purpose = feature.needed_for
        has_fallback = feature.optional and purpose != "large networks"
        if feature.error and purpose not in _ON_DEMAND and not has_fallback:
            problem = f"this host cannot use {feature.name}, which Overswarm needs for {purpose}"
            findings.add(node, Code.KERNEL, problem, feature.error, is_error=not feature.optional)


def warn_of_overlaps(networks: Iterable[Network], findings: Findings) -> None:
    """Add a warning for each network that hides some of this host's routes from its containers."""
    routes = host_routes()
    advice = "nothing, unless they need those addresses: it is the same with Docker"
    for network in filter(is_overlay, networks):
        if problem := overlap_warning(network, routes):
            subject = Subject("network", network.id, network.spec.annotations.name)
            findings.add(subject, Code.OVERLAP, problem, advice, is_error=False)


def leave_host(settings: DataplaneSettings, scratch: Path) -> None:
    """Move this process into new network and mount namespaces, which end with it.

    ``scratch`` becomes a directory in memory. An interface that leads nowhere gets the address and
    the MTU of the real underlay. Call this before any thread is started.

    Raises:
        HostError: the namespaces cannot be created.
    """
    underlay = find_underlay(settings.source)
    try:
        libc.unshare(libc.CLONE_NEWNS | libc.CLONE_NEWNET)
        libc.mount("none", "/", flags=libc.MS_REC | libc.MS_PRIVATE)
        libc.mount_tmpfs(str(scratch), "mode=700")
    except OSError as error:
        raise HostError(f"cannot create temporary namespaces: {error}") from error
    mtu = ETHERNET_MTU if underlay is None else underlay.mtu
    netns = own_netns()
    try:
        with rtnetlink.RouteSocket() as netlink:
            netlink.request(
                rtnetlink.create_veth(_UNDERLAY, peer="peer", peer_netns=netns, mtu=mtu)
            )
            netlink.request(*(rtnetlink.set_link(link.index, up=True) for link in netlink.links()))
            address = ipaddress.ip_interface(settings.source)
            netlink.request(rtnetlink.put_address(netlink.find_index(_UNDERLAY), address))
    finally:
        os.close(netns)
