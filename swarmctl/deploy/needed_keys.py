"""Refuses the Compose keys that cannot take effect, and without which a service works wrongly.

A service that is deployed without their effect already may stay so. Its spec shows no trace of
them, so a label records them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.settings.compose import IGNORED_KEYS
from swarmctl.deploy.container import named_devices, split_entry
from swarmctl.deploy.differences import link_targets
from swarmctl.deploy.keys import needed_keys
from swarmctl.deploy.model import ClusterState, Project, Report
from swarmctl.deploy.specs import labels_of
from swarmctl.text import listed


def check_needed_keys(
    project: Project, key: str, spec: ServiceSpec, cluster: ClusterState, report: Report
) -> None:
    """Refuse those of a service's keys that are new, and record the others in ``spec``."""
    problems = dict(_problems(project, key))
    deployed = cluster.services.get(spec.annotations.name)
    recorded = labels_of(deployed.spec).get(IGNORED_KEYS) if deployed else ""
    # A service without the label may have any key. Another client has created it, or it is older.
    # Stored data: before 0.14, deployments did not record the keys.
    known = list(problems) if recorded is None else recorded.split(",")
    for name, problem in problems.items():
        (report.warn if name in known else report.refuse)(problem)
    labels_of(spec)[IGNORED_KEYS] = ",".join(sorted(problems))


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
