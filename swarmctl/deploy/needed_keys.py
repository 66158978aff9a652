"""Refuses the Compose keys that cannot take effect, and without which a service works wrongly.

A service that is deployed without their effect already may stay so.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.deploy.container import named_devices, split_entry
from swarmctl.deploy.differences import link_targets
from swarmctl.deploy.keys import needed_keys
from swarmctl.deploy.model import ClusterState, Project, Report
from swarmctl.text import listed


def check_needed_keys(
    project: Project, key: str, spec: ServiceSpec, cluster: ClusterState, report: Report
) -> None:
    """Refuse those keys of a new service."""
    is_deployed = spec.annotations.name in cluster.services
    for _, problem in _problems(project, key):
        (report.warn if is_deployed else report.refuse)(problem)


def _problems(project: Project, key: str) -> Iterator[tuple[str, str]]:
    """Yield each such key of a service, with a sentence that says how to do without it."""
    service = project.services[key]
    for name, advice in needed_keys(service):
        yield name, f"{name} cannot take effect: {advice}"
    if names := named_devices(service):
        yield "devices", f"the device {listed(names)} cannot be attached: name a path below /dev"
    if ("systempaths", "unconfined") in map(split_entry, service.get("security_opt", ())):
        yield "security_opt", "security_opt cannot unmask the system paths: remove systempaths"
    for link in service.get("links", ()):
        alias = link.partition(":")[2]
        if owners := _rivals(project, alias):
            problem = f"the name {alias} leads to any of {listed(owners)}"
            yield "links", f"{problem}, because a link applies to the whole network: rename one"


def _rivals(project: Project, alias: str) -> set[str]:
    """Return the services that have a link's name, if two of them are on one network."""
    owners = link_targets(project).get(alias, set()) | ({alias} & project.services.keys())
    networks: Counter[str] = Counter()
    for key in owners:
        networks.update(project.services[key].get("networks", {}).keys())
    return owners if any(count > 1 for count in networks.values()) else set()
