"""The kernel features that the agent uses, each tested in a temporary network namespace."""

from __future__ import annotations

import functools
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_interface
from pathlib import Path
from typing import Final

from agent.dataplane import names
from agent.dataplane.drivers import ipsec
from agent.dataplane.kernel import executor
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan import (
    bridge_rules,
    firewall,
    mesh_task_rules,
    multicast,
    timeouts,
    tunnel_rules,
)
from agent.dataplane.plan.objects import PlannedTable, VxlanDevice
from agent.linux import conntrack, privileges, rtnetlink
from agent.linux.nftables_version import version_problem
from agent.nft.table import replace_commands
from swarm.contract import VXLAN_PORT
from swarm.errors import HostError
from swarm.linux import userns
from swarm.linux.ipv6 import ip_versions
from swarm.linux.netns import NetnsDirectory, in_new_netns, own_netns
from swarm.linux.nftables import Nftables, NftablesError

_ADDRESS: Final = IPv4Address("192.0.2.1")
_ADDRESS6: Final = IPv6Address("2001:db8::1")
_SETTINGS: Final = DataplaneSettings(vtep=_ADDRESS, run_dir=Path())
_EGRESS: Final = 'table netdev t { chain c { type filter hook egress device "lo" priority 0; }; }'
_BALANCING: Final = """table inet t {
  map slots { type ipv4_addr . mark : ipv4_addr . inet_service; }
  chain pick {
    type nat hook prerouting priority 0;
    meta mark set numgen inc mod 2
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
        forbidden: the kernel denies the feature to this process.
    """

    name: str
    needed_for: str
    error: str
    optional: bool = False
    forbidden: bool = False


def try_features(*, ipv6: bool = False) -> list[Feature]:
    """Test every kernel feature. With ``ipv6``, tunnels are tested over IPv6.

    This blocks briefly and needs root, but does not change the host.
    """
    every = "all networks"
    try:
        privileges.require_namespaces()
        _run("")  # This loads the library.
    except HostError as error:  # The other probes would fail for the same reason.
        forbidden = privileges.is_denial(error)
        return [
            Feature(name="network setup", needed_for=every, error=str(error), forbidden=forbidden)
        ]
    if outdated := version_problem():  # The other probes would blame the kernel.
        return [Feature(name="libnftables", needed_for="services", error=str(outdated))]
    settings = replace(_SETTINGS, vtep=_ADDRESS6) if ipv6 else _SETTINGS
    can_rewrite = privileges.can_rewrite_headers()
    nat = functools.partial(
        _create, firewall.outbound_table(VXLAN_PORT), firewall.closed_table([4])
    )
    addresses = [ip_interface(_ADDRESS)]
    replies = functools.partial(
        _create, mesh_task_rules.table("eth0", addresses, {"udp"}, use_nat=not can_rewrite)
    )
    ports = "published ports"
    probes: tuple[tuple[str, str, str, Callable[[], object]], ...] = (
        ("namespace mounting", every, "", _mount_namespace),
        ("veth", every, "VETH", _veth),
        ("VXLAN", every, "VXLAN", lambda: try_vxlan(settings)),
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
        ("IPsec", "encrypted networks", "", lambda: ipsec.check_support(settings)),
    )
    features = [_feature(*probe) for probe in probes]
    copies = _feature(
        "packet copies", "multicast", multicast.KERNEL_OPTIONS, lambda: _run(multicast.PROBE)
    )
    if not can_rewrite:  # This is normal for such a host, and its networks run without multicast.
        copies = replace(copies, error=privileges.NO_REWRITING, optional=True, forbidden=True)
    buffers = _feature(
        "enough socket buffer space", "large networks", "", privileges.require_large_buffers
    )
    return [*features, copies, replace(buffers, optional=True)]


@functools.cache
def has_egress_hook() -> bool:
    """Return whether nftables can rewrite packets as they leave a device (Linux 5.16)."""
    return privileges.can_rewrite_headers() and _accepts(_EGRESS)


@functools.cache
def can_log_packets() -> bool:
    return _accepts("table inet t { chain c { log group 1; }; }")


@functools.cache
def has_timeout_policies() -> bool:
    """Return whether rules can set a connection's timeouts (``CONFIG_NF_CONNTRACK_TIMEOUT``)."""
    commands = replace_commands(timeouts.host_table(udp_policy=True), {})
    return _accepts("\n".join(commands))


@functools.cache
def can_copy_packets() -> bool:
    return _accepts(multicast.PROBE)


@functools.cache
def require_bridges() -> None:
    """Raise HostError unless the kernel has bridges, and nftables can filter their frames."""
    feature = _feature("bridges", "bridged networks", bridge_rules.KERNEL_OPTIONS, _bridge)
    if feature.error:
        raise HostError(f"this kernel cannot carry bridged networks: {feature.error}")


def _feature(name: str, purpose: str, options: str, probe: Callable[[], object]) -> Feature:
    """Try a feature that needs the given kernel options, and explain any failure."""
    error = _try(probe)
    if error is None:
        return Feature(name=name, needed_for=purpose, error="")
    forbidden = privileges.is_denial(error)
    text = str(error)
    if forbidden:
        text += f": {privileges.denial_advice()}"
    elif options:
        needed = ", ".join(f"CONFIG_{option}" for option in options.split(", "))
        text += f": use a kernel built with {needed}"
        if userns.in_user_namespace():
            text += f", and load its modules {userns.ON_OUTER_HOST}"
    return Feature(name=name, needed_for=purpose, error=text, forbidden=forbidden)


def _try(probe: Callable[[], object]) -> HostError | OSError | None:
    """Run a probe in a temporary namespace, and return its error, if any."""
    try:
        with in_new_netns():
            probe()
    except (HostError, OSError) as error:
        return error
    return None


def _accepts(commands: str) -> bool:
    """Return whether nftables accepts commands in a temporary namespace.

    Raises:
        HostError: libnftables has given no answer, which says nothing about the kernel.
    """
    try:
        with in_new_netns():
            nft = Nftables()
    except (HostError, OSError):
        return False
    with nft:
        try:
            nft.run(commands)
        except NftablesError:
            return False
    return True


def _mount_namespace() -> None:
    directory = NetnsDirectory(Path(tempfile.mkdtemp(prefix="overswarm-probe-")))
    try:
        directory.create("router")
    finally:
        directory.remove_directory()


def _run(commands: str) -> None:
    with Nftables() as nft:
        nft.run(commands)


def _create(*tables: PlannedTable) -> None:
    _run("\n".join(firewall.command(table, put=True) for table in tables))


def try_tables() -> None:
    keep_ttl = [4] if privileges.can_rewrite_headers() else []
    _create(*firewall.router_tables(["lo"], keep_ttl), tunnel_rules.table(VXLAN_PORT, 4, [1]))


def _veth() -> None:
    netns = own_netns()
    try:
        with rtnetlink.RouteSocket() as netlink:
            netlink.request(rtnetlink.create_veth("a", peer="b", peer_netns=netns, mtu=1500))
    finally:
        os.close(netns)


def _bridge() -> None:
    mac = names.router_mac("probe")
    with rtnetlink.RouteSocket() as netlink:
        netlink.request(rtnetlink.create_bridge(names.BRIDGE, mac=mac, group=0))
    _create(*bridge_rules.tables(mac, rate=1))


def try_vxlan(settings: DataplaneSettings = _SETTINGS) -> None:
    netns = own_netns()
    try:
        executor.create_vxlan(VxlanDevice.create(settings, 1, 1450), netns)
    finally:
        os.close(netns)


def _rules() -> None:
    with rtnetlink.RouteSocket() as netlink:
        for version in ip_versions():
            rule = rtnetlink.Rule(version=version, table=names.IPSEC_ROUTING_TABLE, priority=1)
            netlink.request(rtnetlink.create_rule(rule))
