"""Checks that Traefik can reach the services that have its labels."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.client import Client
from swarmctl.diagnose.check import Check, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.warnings import traefik


def check_traefik(client: Client, facts: ClusterFacts) -> Iterator[Check]:
    """Yield a warning for each service that needs Traefik's network label."""
    specs = {service.id: codec.encode(service.spec) for service in facts.services.values()}
    lacking = {key: spec for key, spec in specs.items() if traefik.lacks_network(spec)}
    if not lacking:
        return
    proxies = list(filter(traefik.is_traefik, specs.values()))
    files = []
    for config_id in traefik.config_ids(proxies):
        request = control_pb2.ListConfigsRequest()
        request.filters.id_prefixes.append(config_id)
        files += [config.spec.data for config in client.control.ListConfigs(request).configs]
    if traefik.has_default_network(proxies, files):
        return
    names = {network.id: network.spec.annotations.name for network in facts.networks}
    for service_id, spec in lacking.items():
        problem = traefik.advice(spec, proxies, names)
        yield warning("traefik", problem.text, problem.remedy).verbatim().about(service=service_id)
