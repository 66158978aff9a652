"""Warns Engine API clients of a service that Traefik may fail to reach."""

from __future__ import annotations

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.engineapi.request import Call
from swarmctl.warnings import traefik


async def traefik_warnings(
    call: Call, spec: ServiceSpec, old: ServiceSpec | None = None
) -> list[str]:
    """Return a warning if a service needs Traefik's network label, and its ``old`` spec did not."""
    if not traefik.lacks_network(spec) or (old is not None and traefik.lacks_network(old)):
        return []
    services = await call.daemon.services.list()
    proxies = [service.spec for service in services if traefik.is_traefik(service.spec)]
    configs = await call.daemon.configs.with_ids(traefik.config_ids(proxies))
    if traefik.has_default_network(proxies, (config.spec.data for config in configs)):
        return []
    networks = await call.daemon.matching_networks(traefik.networks_of(spec))
    names = {network.id: network.spec.annotations.name for network in networks}
    return [str(traefik.advice(spec, proxies, names))]
