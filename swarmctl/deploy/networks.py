"""Translates a project's networks, and the names and addresses of its services on them."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec
from swarm.api.docker.swarmkit.types_pb2 import (
    Annotations,
    Driver,
    IPAMConfig,
    IPAMOptions,
    NetworkAttachmentConfig,
)
from swarm.docker.convert import Json
from swarm.docker.network_options import is_overlay_option
from swarm.settings import addressing, compose
from swarm.util.ip import IPNetwork
from swarmctl.deploy.lifecycle import replicas_of
from swarmctl.deploy.model import Project, Report

PREDEFINED: Final = ("host", "bridge")
"""The networks that every node has. They provide no names."""

_BRIDGE: Final = "com.docker.network.bridge."
_RESTRICTING_OPTIONS: Final = {
    f"{_BRIDGE}host_binding_ipv4": ("0.0.0.0", "put the address into each entry of ports"),
    f"{_BRIDGE}enable_icc": ("true", "use the label overswarm.policy"),
    f"{_BRIDGE}enable_ip_masquerade": ("true", "use internal or the label overswarm.outbound"),
}
"""Options that restrict a bridge, each with its unrestricted value and an alternative."""

_MAX_RANGE_BITS: Final = 4
"""The range for automatic addresses is at most this many bits longer than its subnet."""


def network_spec(project: Project, key: str, report: Report) -> NetworkSpec:
    """Return the overlay network that takes the place of one of the project's networks."""
    network = project.config["networks"][key]
    ipam = network.get("ipam", {})
    if network.get("driver", "bridge") not in {"bridge", "overlay"}:
        report.refuse(
            f"the driver {network['driver']} needs settings for each node: create the network with"
            " 'docker network create --scope swarm', and mark it as external"
        )
    if ipam.get("driver", "default") != "default":
        report.refuse(f"the IPAM driver {ipam['driver']} is not supported: remove it")
    fixed = []
    for service in project.services.values():
        fixed += _fixed_addresses(service.get("networks", {}).get(key))
    pools = [_pool(pool, fixed, report) for pool in ipam.get("config", ())]
    options = _options(network.get("driver_opts", {}), report)
    return NetworkSpec(
        annotations=Annotations(name=project.network_name(key), labels=project.labels_of(network)),
        driver_config=Driver(name="overlay", options=options),
        internal=network.get("internal"),
        attachable=network.get("attachable"),
        ipv6_enabled=network.get("enable_ipv6"),
        ipam=IPAMOptions(configs=pools),
    )


def describe_network(project: Project, key: str) -> list[str]:
    """Return lines for the plan about how a network differs from the one under Compose."""
    network = project.config["networks"][key]
    notes = []
    if network["name"] != project.network_name(key):
        notes.append(f"stands for {network['name']}, which is not a valid name in a swarm")
        notes.append(f"names like {project.name}-SERVICE-1.{network['name']} do not resolve")
    if network.get("ipam", {}).get("config") and network.get("driver") != "overlay":
        notes.append("the host cannot reach its subnet, and its gateway is not the host")
    return notes


def attachments(project: Project, key: str, report: Report) -> list[NetworkAttachmentConfig]:
    """Return a service's networks, with every name that it has under Compose."""
    service = project.services[key]
    mode = service.get("network_mode")
    if mode in PREDEFINED:
        return [NetworkAttachmentConfig(target=mode)]
    if mode == "none":
        report.refuse("network_mode none is not supported: give it an internal network of its own")
    elif mode:
        report.refuse(f"network_mode {mode} is not supported: connect the services by a network")
    names = _names(project, key)
    result = []
    for network, settings in sorted(service.get("networks", {}).items()):
        attachment = NetworkAttachmentConfig(target=project.network_name(network))
        if attachment.target not in PREDEFINED:
            options = settings or {}
            aliases = names.union(options.get("aliases", ()))
            domain = project.config["networks"][network]["name"]
            if domain != attachment.target:  # DNS provides NAME.NETWORK only for the new name.
                aliases.update(
                    filter(compose.is_host_name, [f"{name}.{domain}" for name in aliases])
                )
            attachment.aliases.extend(sorted(aliases))
            attachment.driver_attachment_opts.update(options.get("driver_opts", {}))
        result.append(attachment)
    return result


def address_labels(service: Json, report: Report) -> dict[str, str]:
    """Return the label that gives a service's task its fixed addresses, if it has any."""
    addresses = []
    for _, settings in sorted(service.get("networks", {}).items()):
        addresses += _fixed_addresses(settings)
    if not addresses:
        return {}
    if replicas_of(service) > 1:
        report.warn("only the first replica gets the fixed address")
    return {f"{addressing.ADDRESS}.1": ", ".join(addresses)}


def name_labels(project: Project, key: str) -> dict[str, str]:
    """Return the label that gives tasks the default names of containers, such as ``shop-web-1``."""
    service = project.services[key]
    # Compose's links also provide the default name of a container that has another one.
    is_renamed = "container_name" in service and not _link_aliases(project, key)
    if is_renamed or "network_mode" in service:
        return {}
    return {compose.CONTAINER_NAME: f"{project.name}-{key}"}


def _names(project: Project, key: str) -> set[str]:
    service = project.services[key]
    names = {key, service.get("container_name", ""), service.get("hostname", "")}
    return {name for name in names | _link_aliases(project, key) if name and "{{" not in name}


def _link_aliases(project: Project, key: str) -> set[str]:
    """Return the names by which other services link to a service."""
    aliases = set()
    for other in project.services.values():
        for link in other.get("links", ()):
            target, _, alias = link.partition(":")
            if target == key:
                aliases.add(alias or key)
    return aliases


def _fixed_addresses(settings: Json | None) -> list[str]:
    if settings is None:
        return []
    return [settings[key] for key in ("ipv4_address", "ipv6_address") if key in settings]


def _options(options: dict[str, str], report: Report) -> dict[str, str]:
    kept = {}
    for name, value in options.items():
        if name in _RESTRICTING_OPTIONS:
            unrestricted, advice = _RESTRICTING_OPTIONS[name]
            if value != unrestricted:
                report.refuse(f"the option {name} is not supported: {advice}")
        elif is_overlay_option(name.lower()) or name.startswith("overswarm."):
            kept[name] = value
        else:
            report.warn(f"the option {name} is ignored: overlay networks do not have it")
    return kept


def _pool(pool: Json, fixed: list[str], report: Report) -> IPAMConfig:
    automatic = pool.get("ip_range")
    if not automatic and "subnet" in pool:
        try:
            automatic = _range_without(pool["subnet"], fixed)
        except ValueError as error:
            report.refuse(str(error))
    return IPAMConfig(
        subnet=pool.get("subnet", ""), range=automatic or "", gateway=pool.get("gateway", "")
    )


def _range_without(subnet: str, fixed: list[str]) -> str | None:
    """Return the largest block of a subnet without fixed addresses, if the subnet has any.

    Services that start earlier would otherwise be given the addresses of later ones.
    """
    network = ip_network(subnet, strict=False)
    taken = [address for address in map(ip_address, fixed) if address in network]
    if not taken:
        return None
    for bits in range(1, _MAX_RANGE_BITS + 1):
        blocks: list[IPNetwork] = [*network.subnets(bits)]
        for block in reversed(blocks):
            if not any(address in block for address in taken):
                return str(block)
    raise ValueError(f"set an ip_range in {subnet} that contains no fixed address")
