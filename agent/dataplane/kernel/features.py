"""The kernel features that the agent uses, each tested in a temporary network namespace."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from agent.dataplane import names
from agent.dataplane.drivers import ipsec
from agent.dataplane.kernel import executor
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan import firewall, multicast, timeouts, tunnel_rules
from agent.dataplane.plan.objects import PlannedTable, VxlanDevice
from agent.linux import conntrack, rtnetlink
from agent.nft.table import replace_commands
from swarm.contract import VXLAN_PORT
from swarm.errors import HostError
from swarm.linux.netns import in_new_netns, own_netns
from swarm.linux.nftables import Nftables

_ADDRESS: Final = IPv4Address("192.0.2.1")
_SETTINGS: Final = DataplaneSettings(vtep=_ADDRESS, run_dir=Path())
_EGRESS: Final = 'table netdev t { chain c { type filter hook egress device "lo" priority 0; }; }'
_BALANCING: Final = """table inet t {
  map slots { type ipv4_addr . mark : ipv4_addr . inet_service; }
  chain pick {
    type nat hook prerouting priority 0;
    meta mark set numgen random mod 2
    meta mark set jhash ip saddr mod 2
    fib daddr type local meta l4proto tcp dnat ip to ip daddr . meta mark map @slots
  }
  chain refuse { type filter hook input priority 0; meta l4proto tcp reject with tcp reset; }
}"""
_ZONES: Final = """table inet t {
  chain c { type filter hook prerouting priority -300; ct original zone set 1; ct mark set 1; }
}"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """A kernel feature.

    Attributes:
        name: the display name.
        needed_for: the functionality that depends on the feature.
        error: why it does not work, with the remedy; empty if it works.
        optional: the agent has a fallback.
    """

    name: str
    needed_for: str
    error: str
    optional: bool = False


def try_features() -> list[Feature]:
    """Test every kernel feature.

    This blocks briefly and needs root, but does not change the host.
    """
    nat = functools.partial(
        _create, firewall.outbound_table(VXLAN_PORT), firewall.closed_table([4])
    )
    replies = functools.partial(_create, firewall.replies_table("lo", [_ADDRESS]))
    every = "all networks"
    ports = "published ports"
    probes: tuple[tuple[str, str, str, Callable[[], object]], ...] = (
        ("veth", every, "VETH", _veth),
        ("VXLAN", every, "VXLAN", try_vxlan),
        (
            "nftables",
            every,
            "NF_TABLES_INET, NF_TABLES_NETDEV, NFT_CT, NFT_FIB_INET, NFT_NAT",
            try_tables,
        ),
        ("masquerading", "outbound access", "NFT_MASQ, NFT_NAT", nat),
        (
            "load balancing",
            "services",
            "NFT_NAT, NFT_NUMGEN, NFT_HASH, NFT_REJECT",
            lambda: _run(_BALANCING),
        ),
        (
            "conntrack netlink",
            "services",
            "NF_CT_NETLINK",
            lambda: conntrack.count_open([_ADDRESS]),
        ),
        ("conntrack zones", every, "NF_CONNTRACK_ZONES, NF_CONNTRACK_MARK", lambda: _run(_ZONES)),
        ("policy routing", ports, "IP_MULTIPLE_TABLES, IPV6_MULTIPLE_TABLES", _rules),
        ("dynamic sets", "published UDP ports", "NF_TABLES", replies),
        ("packet copies", "multicast", multicast.KERNEL_OPTIONS, lambda: _run(multicast.PROBE)),
        ("IPsec", "encrypted networks", "", lambda: ipsec.check_support(_SETTINGS)),
    )
    required = [
        Feature(name=name, needed_for=purpose, error=_try(probe, options))
        for name, purpose, options, probe in probes
    ]
    error = _try(lambda: _run(_EGRESS), "NETFILTER_EGRESS (Linux 5.16)")
    purpose = "published ports without a routing rule for each node"
    return [*required, Feature(name="egress hook", needed_for=purpose, error=error, optional=True)]


@functools.cache
def has_egress_hook() -> bool:
    """Return whether nftables can see packets as they leave a device (Linux 5.16)."""
    return not _try(lambda: _run(_EGRESS), "")


@functools.cache
def has_timeout_policies() -> bool:
    """Return whether rules can set a connection's timeouts (``CONFIG_NF_CONNTRACK_TIMEOUT``)."""
    commands = replace_commands(timeouts.host_table(udp_policy=True), {})
    return not _try(lambda: _run("\n".join(commands)), "")


@functools.cache
def can_copy_packets() -> bool:
    return not _try(lambda: _run(multicast.PROBE), "")


def _try(probe: Callable[[], object], options: str) -> str:
    """Run a probe in a temporary namespace, and return its error message or ""."""
    try:
        with in_new_netns():
            probe()
    except (HostError, OSError) as error:
        needed = ", ".join(f"CONFIG_{option}" for option in options.split(", "))
        return f"{error}: use a kernel built with {needed}" if options else str(error)
    return ""


def _run(commands: str) -> None:
    with Nftables() as nft:
        nft.run(commands)


def _create(*tables: PlannedTable) -> None:
    _run("\n".join(firewall.command(table, put=True) for table in tables))


def try_tables() -> None:
    _create(*firewall.router_tables(["lo"]), tunnel_rules.table(VXLAN_PORT, 4, [1]))


def _veth() -> None:
    netns = own_netns()
    try:
        with rtnetlink.RouteSocket() as netlink:
            netlink.request(rtnetlink.create_veth("a", peer="b", peer_netns=netns, mtu=1500))
    finally:
        os.close(netns)


def try_vxlan(settings: DataplaneSettings = _SETTINGS) -> None:
    netns = own_netns()
    try:
        executor.create_vxlan(VxlanDevice.create(settings, 1, 1450), netns)
    finally:
        os.close(netns)


def _rules() -> None:
    versions = (4, 6) if Path("/proc/sys/net/ipv6").exists() else (4,)
    with rtnetlink.RouteSocket() as netlink:
        for version in versions:
            rule = rtnetlink.Rule(version=version, table=names.MESH_ROUTING_TABLE, priority=1)
            netlink.request(rtnetlink.create_rule(rule))
