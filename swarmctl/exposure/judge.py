"""Judges whether this host's settings keep a port more private under Compose than as a service."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import ip_address, ip_network
from itertools import chain, product
from pathlib import Path
from typing import Final

from swarm.docker import process
from swarm.docker.convert import Json
from swarm.linux.firewall import Filter
from swarm.linux.firewall_reader import read_filters
from swarmctl.diagnose.local.firewall import Host, read_host
from swarmctl.diagnose.local.firewall_changes import MESH
from swarmctl.diagnose.local.firewall_compose import (
    lost_rule,
    restricting_rule,
    signature,
    users_filters,
)
from swarmctl.diagnose.local.firewall_connections import InboundConnection, Interface
from swarmctl.exposure.bridge_subnets import declared_subnets, pool_ranges
from swarmctl.exposure.ports import OpenPort, address_advice, advice
from swarmctl.migrate.options import Options

_BRIDGE: Final = "com.docker.network.bridge."
_BINDING: Final = f"{_BRIDGE}host_binding_ipv4"
_FREE_PORT: Final = 32768
_PING_SECONDS: Final = 30.0


@dataclass(frozen=True, kw_only=True)
class HostSettings:
    """The settings of this host and its engine that decide who reaches a container's ports."""

    engine: Options
    bridge_defaults: Mapping[str, str]
    host: Host
    filters: Sequence[Filter]
    forwards: bool
    """Whether the host would forward IPv4 packets without the daemon."""
    lost_rules: dict[Hashable, str] = field(default_factory=dict)
    """The results of ``lost_rule``, which is too slow to repeat for each port of a range."""
    restrictions: dict[Hashable, str] = field(default_factory=dict)
    """The results of ``restricting_rule``, for the same reason."""

    @cached_property
    def pool_ranges(self) -> list[str]:
        return pool_ranges(self.engine, self.host.neighbours, self.filters)


def read_settings(engine_socket: str) -> HostSettings:
    """Raises HostError or OSError if they cannot be read."""
    options, defaults = Options((), {}), {}
    if engine_socket:
        proc = Path(f"/proc/{process.answering_process(Path(engine_socket), _PING_SECONDS)}")
        if not (proc / "comm").read_text().startswith("podman"):
            options = Options(process.read_strings(proc / "cmdline"), process.file_settings(proc))
            defaults = process.default_network_options(proc, "bridge")
    return HostSettings(
        engine=options,
        bridge_defaults=defaults,
        host=read_host(),
        filters=list(users_filters(read_filters())),
        forwards=Path("/proc/sys/net/ipv4/ip_forward").read_text().strip() == "1",
    )


def judge_ports(*, engine_socket: str, ports: Sequence[Json], has_ipv6: bool) -> list[str]:
    """Return for each port the rest of a sentence that refuses it, or an empty string.

    Each of the ``ports`` has the fields of :class:`OpenPort`. ``has_ipv6`` describes the routing
    mesh. Raises HostError or OSError if the host's settings cannot be read.
    """
    settings = read_settings(engine_socket)
    return [_judge(OpenPort(**port), settings, has_ipv6=has_ipv6) for port in ports]


def _judge(port: OpenPort, settings: HostSettings, *, has_ipv6: bool) -> str:
    uplinks = [uplink for uplink in settings.host.uplinks if _is_published_on(port, uplink)]
    for network in _bridges(port, settings) if uplinks else ():
        address = network["driver_opts"].get(_BINDING)
        if address and address != "0.0.0.0" and not port.has_address:
            setting = "ip" if network["name"] == "bridge" else "default-network-opts"
            return (
                f"would open on all addresses, but Docker's setting {setting} binds it to"
                f" {address} under Compose: {address_advice(port.key, address)}"
            )
        reasons = chain(
            _lost_settings(network, settings, has_ipv6=has_ipv6),
            _lost_rules(network, port, uplinks, settings),
        )
        if reason := next(reasons, ""):
            return (
                f"would be open to more clients than under Compose, because {reason}:"
                f" {advice(port.key)}"
            )
    return ""


def _is_published_on(port: OpenPort, uplink: Interface) -> bool:
    if not (port.prefixes and uplink.address):
        return True
    return any(ip_address(uplink.address) in ip_network(prefix) for prefix in port.prefixes)


def _bridges(port: OpenPort, settings: HostSettings) -> Iterator[Json]:
    """Yield the networks through which Compose may publish a service, with all their options."""
    if port.network_mode == "bridge":
        options = {_BINDING: settings.engine.value("ip"), f"{_BRIDGE}name": "docker0"}
        yield {"name": "bridge", "driver_opts": options}
    for network in port.networks:
        if not network.get("internal") and network.get("driver", "bridge") == "bridge":
            options = {**settings.bridge_defaults, **network.get("driver_opts", {})}
            yield {**network, "driver_opts": options}


def _lost_settings(network: Json, settings: HostSettings, *, has_ipv6: bool) -> Iterator[str]:
    engine = settings.engine
    has_nat = engine.switch("iptables") is not False
    has_proxy = engine.switch("userland-proxy") is not False
    if network["driver_opts"].get(f"{_BRIDGE}gateway_mode_ipv4") == "routed":
        yield "a bridge with gateway_mode_ipv4=routed publishes no port on the host"
    if has_nat and engine.switch("ip-forward") is False and not settings.forwards:
        yield "Docker's setting ip-forward does not apply to services"
    if not has_nat and not has_proxy:
        yield "Docker's settings iptables and userland-proxy do not apply to services"
    if has_ipv6 and not has_proxy and not network.get("enable_ipv6"):
        yield "IPv6 clients reach it even without Docker's userland-proxy"


def _lost_rules(
    network: Json, port: OpenPort, uplinks: Sequence[Interface], settings: HostSettings
) -> Iterator[str]:
    engine = settings.engine
    has_nat = engine.switch("iptables") is not False
    name = network["driver_opts"].get(f"{_BRIDGE}name", "br-0")
    filters, host = settings.filters, settings.host
    declared = declared_subnets(network, engine)
    local = [*host.local, *declared]
    # Other nodes count even if there are none yet, because nothing checks the port when one joins.
    spreads = not port.prefixes or any(ip_network(text).num_addresses > 1 for text in port.prefixes)
    restriction = ""
    for uplink, subnet in product(uplinks, declared or settings.pool_ranges):
        number = str(port.published or _FREE_PORT)
        after = InboundConnection(uplink=uplink, mesh=MESH, protocol=port.protocol, port=number)
        bridge = Interface(name, subnet) if has_nat else None
        before = replace(after, mesh=bridge, target_port=str(port.target))
        if port.is_host_mode:
            after = replace(before, mesh=host.dockers_mesh)
        key = signature(filters, before), signature(filters, after)
        if key not in settings.lost_rules:
            settings.lost_rules[key] = lost_rule(filters, before, after, local)
        if rule := settings.lost_rules[key]:
            yield f"{rule} no longer matches it"
        if spreads and not restriction:
            if key not in settings.restrictions:
                settings.restrictions[key] = restricting_rule(filters, before)
            restriction = settings.restrictions[key]
    if restriction:
        yield f"{restriction} does not cover other nodes, including those that join later"
