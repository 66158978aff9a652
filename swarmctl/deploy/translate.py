"""Translates a resolved Compose project into the specs of a stack."""

from __future__ import annotations

import re
from graphlib import TopologicalSorter
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULE_LABEL
from swarm.docker.convert import Json, from_json, replaced_values
from swarm.errors import InvalidArgumentError
from swarm.scheduler import constraints
from swarm.settings import addressing
from swarmctl.deploy import lifecycle
from swarmctl.deploy.conflicts import check_conflicts
from swarmctl.deploy.container import access_labels, container_spec
from swarmctl.deploy.files import file_references, file_specs
from swarmctl.deploy.keys import check_keys
from swarmctl.deploy.model import (
    IMAGE_LABEL,
    ClusterState,
    FileName,
    Project,
    Report,
    Stack,
    StackService,
    is_job,
    mode_of,
)
from swarmctl.deploy.mounts import mounts
from swarmctl.deploy.networks import address_labels, attachments, network_request
from swarmctl.deploy.placement import has_traefik_labels, place
from swarmctl.deploy.ports import published_ports
from swarmctl.deploy.resources import resources
from swarmctl.deploy.values import present

_SERVICE_NAME: Final = re.compile(r"[\w-]{1,62}[a-zA-Z0-9]", re.ASCII)
_PULL_POLICIES: Final = ("always", "never", "missing", "if_not_present", "build")


def translate(project: Project, cluster: ClusterState) -> Stack:
    """Return the stack for a project. Its report has all warnings and errors, not only the first.

    The services have the images that the file names; the caller pins them.
    """
    report = Report()
    check_keys(project.config, report)
    if not project.services:
        report.refuse("the project has no active services: add one, or select a --profile")
    stack = Stack(project.name, {}, {}, file_specs(project, cluster.id, report), report)
    for key, network in project.config.get("networks", {}).items():
        if not network.get("external"):
            request = network_request(project, key, report.about(f"network {key}"))
            stack.networks[network["name"]] = request
    graph = {key: _dependencies(project, key) for key in sorted(project.services)}
    for key in TopologicalSorter(graph).static_order():
        service_report = report.about(f"service {key}")
        try:
            spec = _service_spec(project, key, stack.files, service_report)
            _check_spec(project, key, spec, service_report)
            _check_addressing(spec, service_report)
        except InvalidArgumentError as error:
            service_report.refuse(str(error))
            continue
        if spec["Name"] in stack.services:
            service_report.refuse(f"another service is also called {spec['Name']}: rename one")
        dependencies = {project.service_name(other): entry for other, entry in graph[key].items()}
        stack.services[spec["Name"]] = StackService(key, spec, dependencies)
    place(project, stack, cluster)
    check_conflicts(project, stack, cluster)
    return stack


def _dependencies(project: Project, key: str) -> dict[str, Json]:
    """Return a service's ``depends_on``, without optional services of inactive profiles."""
    entries = project.services[key].get("depends_on", {})
    return {other: entry for other, entry in entries.items() if other in project.services}


def _service_spec(project: Project, key: str, files: dict[FileName, Json], report: Report) -> Json:
    service = project.services[key]
    deploy = service.get("deploy", {})
    ports, port_labels = published_ports(project, service, report)
    labels = project.labels_of(deploy) | {IMAGE_LABEL: project.image_of(key)}
    derived = port_labels | address_labels(service, report) | access_labels(service, report)
    for label, value in derived.items():
        if labels.setdefault(label, value) != value:
            report.refuse(f"the label {label} contradicts the service's other keys: remove it")
    spec: Json = {
        "Name": project.service_name(key),
        "Labels": labels,
        "Mode": lifecycle.service_mode(project, key),
        "EndpointSpec": present(Mode=deploy.get("endpoint_mode", "vip"), Ports=ports),
    }
    updates = present(
        UpdateConfig=lifecycle.update_config(deploy.get("update_config")),
        RollbackConfig=lifecycle.update_config(deploy.get("rollback_config")),
    )
    if not is_job(spec):
        spec |= updates
    elif updates:
        report.warn("update_config and rollback_config are ignored: the service runs as a job")
    container = container_spec(project, key, report) | present(
        Mounts=mounts(project, key, report),
        Secrets=file_references(project, service, "secret", files),
        Configs=file_references(project, service, "config", files),
    )
    logging = service.get("logging", {})
    spec["TaskTemplate"] = present(
        ContainerSpec=container,
        Resources=resources(service, report),
        RestartPolicy=lifecycle.restart_policy(service, report, is_job=is_job(spec)),
        Networks=attachments(project, key, report),
        LogDriver=present(Name=logging.get("driver"), Options=logging.get("options")),
    )
    spec["TaskTemplate"]["Placement"] = _placement(service)
    return spec


def _placement(service: Json) -> Json:
    settings = service.get("deploy", {}).get("placement", {})
    for constraint in settings.get("constraints", ()):
        constraints.parse(constraint)
    preferences = settings.get("preferences", ())
    placement = present(
        Constraints=list(settings.get("constraints", ())),
        Preferences=[{"Spread": {"SpreadDescriptor": item.get("spread")}} for item in preferences],
        MaxReplicas=settings.get("max_replicas_per_node"),
    )
    if platform := service.get("platform"):
        if "/" not in platform and platform != "linux":
            platform = f"linux/{platform}"
        system, architecture, *_ = f"{platform}/".split("/")
        placement["Platforms"] = [present(OS=system, Architecture=architecture)]
    return placement


def _check_spec(project: Project, key: str, spec: Json, report: Report) -> None:
    """Report values that Compose accepts, but that would fail or be replaced later."""
    from_json(specs_pb2.ServiceSpec, spec)
    for text in replaced_values(specs_pb2.ServiceSpec, spec):
        report.warn(text)
    if not _SERVICE_NAME.fullmatch(spec["Name"]):
        report.refuse(
            f"the name {spec['Name']} must have at most 63 characters, and end with a letter or"
            " digit: rename the service or the project"
        )
    if SCHEDULE_LABEL in spec["Labels"] and lifecycle.must_complete(project, key):
        report.refuse("a deployment runs no scheduled job, so no service can wait for this one")
    service = project.services[key]
    if service.get("pull_policy", "missing") not in _PULL_POLICIES:
        report.warn(f"pull_policy {service['pull_policy']} is ignored: use --pull")
    if has_traefik_labels(service):
        report.warn(
            "Traefik sees container labels only on its own node: with several nodes, use"
            " deploy.labels and Traefik's swarm provider"
        )


def _check_addressing(spec: Json, report: Report) -> None:
    """Report combinations that managers would refuse in the middle of a deployment."""
    endpoint = spec["EndpointSpec"]
    port_modes = {port["PublishMode"] for port in endpoint.get("Ports", ())}
    if endpoint["Mode"] == "dnsrr" and "ingress" in port_modes:
        report.refuse("endpoint_mode dnsrr cannot use the routing mesh: give its ports mode: host")
    if not addressing.parse_lenient(spec["Labels"]).slots:
        return
    if mode_of(spec) != "Replicated":
        report.refuse("a job or global service cannot have a fixed address: remove the address")
    orders = {spec.get(config, {}).get("Order") for config in ("UpdateConfig", "RollbackConfig")}
    if "start-first" in orders:
        report.refuse("two tasks cannot share a fixed address: use the order stop-first")
