"""Judges whether a port becomes more open than under Compose, from this host's settings.

It runs on the daemon's host, also if :mod:`swarmctl.cli.deploy.exposure` asks over SSH.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from swarm.docker import process
from swarm.docker.convert import Json
from swarm.errors import HostError
from swarm.linux.firewall import Filter
from swarm.linux.firewall_reader import read_filters
from swarm.settings import addressing, allowlists
from swarmctl.cli.deploy.bridge_subnets import declared_subnets, pool_ranges
from swarmctl.cli.deploy.exposure import OpenPort
from swarmctl.diagnose.local.firewall import Host, read_host
from swarmctl.diagnose.local.firewall_changes import MESH
from swarmctl.diagnose.local.firewall_compose import (
    lost_rule,
    restricting_rule,
    signature,
    users_filters,
)
from swarmctl.diagnose.local.firewall_connections import InboundConnection, Interface
from swarmctl.migrate.options import Options

_BRIDGE: Final = "com.docker.network.bridge."
_BINDING: Final = f"{_BRIDGE}host_binding_ipv4"
_FREE_PORT: Final = 32768
_PING_SECONDS: Final = 30.0


class _Mesh(NamedTuple):
    has_ipv6: bool
    node_count: int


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
    """Raises HostError or OSError, above all for a user other than root."""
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


def judge_ports(
    _: str | None, *, engine_socket: str, ports: Sequence[Json], has_ipv6: bool, node_count: int
) -> Json:
    """Return the ``verdicts`` of :func:`_judge`, or the ``error`` that has prevented them.

    Each of the ``ports`` has the fields of :class:`OpenPort`.
    """
    try:
        settings = read_settings(engine_socket)
    except (HostError, OSError) as error:
        return {"error": str(error)}
    mesh = _Mesh(has_ipv6, node_count)
    return {"verdicts": [_judge(OpenPort(**port), mesh, settings) for port in ports]}


def _judge(port: OpenPort, mesh: _Mesh, settings: HostSettings) -> str:
    """Return the rest of a sentence about a port, or nothing if it does not become more open."""
    key = port.key
    for network in _bridges(port, settings):
        address = network["driver_opts"].get(_BINDING)
        if address and address != "0.0.0.0" and not port.has_address:
            setting = "ip" if network["name"] == "bridge" else "default-network-opts"
            return (
                f"is published on all addresses, but Docker's setting {setting} binds it to"
                f" {address} under Compose: to keep that, add"
                f' {addressing.PUBLISH}.{key}: "{address}" to deploy.labels'
            )
        if reason := next(_lost_protections(network, port, mesh, settings), ""):
            return (
                f"may be open to more clients than under Compose, because {reason}: to keep it"
                f" private, add {allowlists.CLIENTS}.{key} to deploy.labels, with the clients'"
                ' addresses or "none". The value "any" keeps it open without this warning'
            )
    return ""


def _bridges(port: OpenPort, settings: HostSettings) -> Iterator[Json]:
    """Yield the networks through which Compose may publish a service, with all their options."""
    if port.network_mode == "bridge":
        options = {_BINDING: settings.engine.value("ip"), f"{_BRIDGE}name": "docker0"}
        yield {"name": "bridge", "driver_opts": options}
    for network in port.networks:
        if not network.get("internal") and network.get("driver", "bridge") == "bridge":
            options = {**settings.bridge_defaults, **network.get("driver_opts", {})}
            yield {**network, "driver_opts": options}


def _lost_protections(
    network: Json, port: OpenPort, mesh: _Mesh, settings: HostSettings
) -> Iterator[str]:
    engine = settings.engine
    has_nat = engine.switch("iptables") is not False
    has_proxy = engine.switch("userland-proxy") is not False
    if network["driver_opts"].get(f"{_BRIDGE}gateway_mode_ipv4") == "routed":
        yield "a bridge with gateway_mode_ipv4=routed publishes no port on the host"
    if has_nat and engine.switch("ip-forward") is False and not settings.forwards:
        yield "Docker's setting ip-forward does not apply to services"
    if not has_nat and not has_proxy:
        yield "Docker's settings iptables and userland-proxy do not apply to services"
    if mesh.has_ipv6 and not has_proxy and not network.get("enable_ipv6"):
        yield "IPv6 clients reach it even without Docker's userland-proxy"
    name = network["driver_opts"].get(f"{_BRIDGE}name", "br-0")
    filters, host = settings.filters, settings.host
    declared = declared_subnets(network, engine)
    local = [*host.local, *declared]
    spreads = mesh.has_ipv6 or mesh.node_count > 1
    restriction = ""
    for uplink, subnet in product(host.uplinks, declared or settings.pool_ranges):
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
        if spreads and key not in settings.restrictions:
            settings.restrictions[key] = restricting_rule(filters, before, local)
        restriction = restriction or settings.restrictions.get(key, "")
    if restriction:
        yield f"{restriction} covers neither other nodes nor IPv6"
