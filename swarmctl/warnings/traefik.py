"""Finds services that Traefik may try to reach at their ingress address, where requests time out.

Unless it is told a network, Traefik takes any of a task's addresses, on Docker Swarm too.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.reports.problems import Problem

NETWORK_LABEL: Final = "traefik.swarm.network"
OLD_NETWORK_LABEL: Final = "traefik.docker.network"

_PROVIDER_OPTION: Final = re.compile(r"(?:--|traefik_)providers[._](swarm|docker)")
_NETWORK_OPTION: Final = re.compile(_PROVIDER_OPTION.pattern + r"[._]network[= ]\S")
_NETWORK_IN_FILE: Final = re.compile(rb"^[ \t]*network[ \t]*[:=][ \t]*[\"']?\w", re.MULTILINE)


def lacks_network(spec: ServiceSpec) -> bool:
    """Return whether Traefik has to choose between a service's ingress address and another one."""
    is_in_mesh = any(
        port.publish_mode == types_pb2.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports
    )
    if not (is_in_mesh and networks_of(spec)):
        return False
    labels = {key.lower(): value for key, value in spec.annotations.labels.items()}
    if labels.get(NETWORK_LABEL) or labels.get(OLD_NETWORK_LABEL):
        return False
    if labels.get("traefik.enable", "").lower() in {"false", "f", "0"}:
        return False
    # Traefik's own labels define its dashboard and shared middlewares.
    return any(key.startswith("traefik.") for key in labels) and not is_traefik(spec)


def is_traefik(spec: ServiceSpec) -> bool:
    """Return whether a service runs Traefik, judging by its image, command and options."""
    container = spec.task.container
    words = (container.image, *container.command[:1], *container.args[:1])
    programs = {re.split("[:@]", word.rpartition("/")[2])[0] for word in words}
    return "traefik" in programs or _PROVIDER_OPTION.search(_options(spec)) is not None


def config_ids(proxies: Iterable[ServiceSpec]) -> set[str]:
    """Return the IDs of the configs that may hold Traefik's configuration file."""
    return {config.config_id for proxy in proxies for config in proxy.task.container.configs}


def has_default_network(proxies: Iterable[ServiceSpec], files: Iterable[bytes]) -> bool:
    """Return whether Traefik's services, or the contents of their configs, name a network."""
    for options in map(_options, proxies):
        # Before version 3, the provider for Docker was also that for swarms.
        provider = "swarm" if "swarm" in _PROVIDER_OPTION.findall(options) else "docker"
        if provider in _NETWORK_OPTION.findall(options):
            return True
    return any(b"providers" in file and _NETWORK_IN_FILE.search(file) for file in files)


def advice(spec: ServiceSpec, proxies: Sequence[ServiceSpec], names: Mapping[str, str]) -> Problem:
    """Describe the problem of a service that lacks the label. ``names`` has the networks by ID."""
    own = networks_of(spec)
    shared = [target for proxy in proxies for target in networks_of(proxy) if target in own]
    network = "NETWORK"
    if shared or len(own) == 1:
        target = (shared or own)[0]
        network = names.get(target, target)
    return Problem(
        text=f"service {spec.annotations.name} publishes a port, so Traefik may send requests to "
        "its ingress address, where they time out",
        remedy=f"unless Traefik has a default network, add the service label {NETWORK_LABEL}="
        f"{network} (in Traefik 2, {OLD_NETWORK_LABEL})",
    )


def networks_of(spec: ServiceSpec) -> list[str]:
    return [config.target for config in spec.task.networks or spec.networks]


def _options(spec: ServiceSpec) -> str:
    container = spec.task.container
    return " ".join((*container.command, *container.args, *container.env)).lower()
