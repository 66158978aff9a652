"""Translates a resolved Compose project into the specs of a stack."""

from __future__ import annotations

from collections.abc import Container
from graphlib import TopologicalSorter

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Placement, ServiceSpec, TaskSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations, Driver, EndpointSpec
from swarm.contract import SCHEDULE_LABEL
from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarm.scheduler import constraints
from swarm.settings import addressing
from swarm.settings.compose import PINNED_NODE
from swarm.settings.kept_restrictions import Occasion
from swarmctl.deploy import lifecycle
from swarmctl.deploy.colocation import colocate
from swarmctl.deploy.conflicts import check_conflicts
from swarmctl.deploy.container import access_labels, container_spec
from swarmctl.deploy.differences import describe_project, describe_service
from swarmctl.deploy.existing_volumes import keep_volume_settings
from swarmctl.deploy.files import add_files, describe_files, file_specs
from swarmctl.deploy.health import describe_health, set_fallback, set_health_mode
from swarmctl.deploy.host_ties import has_traefik_labels
from swarmctl.deploy.keys import check_keys
from swarmctl.deploy.model import (
    IMAGE_LABEL,
    ClusterState,
    FileName,
    FileSpec,
    Project,
    Report,
    Stack,
    StackService,
)
from swarmctl.deploy.mounts import mounts
from swarmctl.deploy.needed_keys import check_needed_keys
from swarmctl.deploy.networks import (
    address_labels,
    attachments,
    describe_network,
    name_labels,
    network_spec,
)
from swarmctl.deploy.placement import place, release_empty_slots, start_new_data_here
from swarmctl.deploy.ports import published_ports
from swarmctl.deploy.private_files import keep_private
from swarmctl.deploy.resources import pids_limit, resources
from swarmctl.deploy.restarts import adapt_restarts
from swarmctl.deploy.restrictions import plan_restrictions
from swarmctl.deploy.seeding import refuse_unseeded
from swarmctl.deploy.specs import is_job, labels_of, mode_of
from swarmctl.deploy.ties import find_ties, report_engine_clients
from swarmctl.deploy.values import choice


def translate(project: Project, cluster: ClusterState, *, prune: bool = False) -> Stack:
    """Return the stack for a project. Its report has all warnings and errors, not only the first.

    The services have the images that the file names; the caller pins them, and then calls
    :func:`complete`.
    """
    report = Report()
    check_keys(project.config, report)
    if not project.services:
        report.refuse("the project has no active services: add one, or select a --profile")
    stack = Stack(project.name, {}, {}, file_specs(project, cluster.id, report), report, prune)
    stack.inactive.update(map(project.service_name, project.inactive))
    for key, network in project.config.get("networks", {}).items():
        if not network.get("external"):
            name = project.network_name(key)
            stack.networks[name] = network_spec(project, key, report.about(f"network {key}"))
            stack.network_notes[name] = describe_network(project, key)
    graph = {key: _dependencies(project, key) for key in sorted(project.services)}
    for key in TopologicalSorter(graph).static_order():
        service_report = report.about(f"service {key}")
        try:
            spec = _service_spec(project, key, stack.files, cluster, service_report)
            _check_spec(project, key, spec, service_report)
            _check_addressing(spec, service_report)
        except InvalidArgumentError as error:
            service_report.refuse(str(error))
            continue
        except ValueError as error:  # protobuf refuses a number that does not fit its field
            service_report.refuse(f"a number is negative or too large ({error})")
            continue
        check_needed_keys(project, key, spec, cluster, service_report)
        name = spec.annotations.name
        if name in stack.services:
            service_report.refuse(f"another service is also called {name}: rename one")
        dependencies = {project.service_name(other): entry for other, entry in graph[key].items()}
        resumes = not lifecycle.has_failure_action(project.services[key])
        notes = _notes(project, key)
        stack.services[name] = StackService(key, spec, dependencies, notes, resumes=resumes)
        plan_restrictions(stack.services[name], cluster, Occasion.DEPLOYMENT)
    stack.notes.extend(describe_project(project))
    keep_volume_settings(stack, cluster)
    report_engine_clients(project, stack, cluster)
    ties = find_ties(project, stack, cluster)
    place(project, stack, cluster)
    colocate(stack, cluster, ties)
    keep_private(project, stack, cluster)
    check_conflicts(project, stack, cluster)
    return stack


def complete(
    project: Project, stack: Stack, cluster: ClusterState, with_checks: Container[str] = ()
) -> None:
    """Make the decisions that depend on the images.

    ``with_checks`` has the keys of the services whose image has a health check.
    """
    start_new_data_here(project, stack, cluster)
    refuse_unseeded(stack, cluster)
    for service in stack.services.values():
        release_empty_slots(cluster, service)
        adapt_restarts(project, service, cluster)
        describe_health(service, cluster, image_has_check=service.key in with_checks)


def _notes(project: Project, key: str) -> list[str]:
    """Return lines for the plan about the settings that the service's own keys do not show."""
    service = project.services[key]
    notes = [*describe_files(project, service), *describe_service(project, key)]
    if project.proxies.keys() - service.get("environment", {}).keys():
        notes.append("gets the proxies of Docker's config.json")
    for mount in service.get("volumes", ()):
        if mount.get("bind", {}).get("create_host_path") is False:
            notes.append(f"starts only if {mount['source']} exists")
    return notes


def _dependencies(project: Project, key: str) -> dict[str, Json]:
    """Return a service's ``depends_on``, without optional services of inactive profiles."""
    entries = project.services[key].get("depends_on", {})
    return {other: entry for other, entry in entries.items() if other in project.services}


def _service_spec(
    project: Project,
    key: str,
    files: dict[FileName, FileSpec],
    cluster: ClusterState,
    report: Report,
) -> ServiceSpec:
    service = project.services[key]
    deploy = service.get("deploy", {})
    ports, port_labels = published_ports(project, service, report)
    labels = (
        name_labels(project, key) | project.labels_of(deploy) | {IMAGE_LABEL: project.image_of(key)}
    )
    labels[PINNED_NODE] = ""
    derived = port_labels | address_labels(service, report) | access_labels(service)
    for label, value in derived.items():
        if labels.setdefault(label, value) != value:
            report.refuse(f"the label {label} contradicts the service's other keys: remove it")
    mode = choice(EndpointSpec, "mode", deploy.get("endpoint_mode"), "endpoint_mode")
    spec = ServiceSpec(
        annotations=Annotations(name=project.service_name(key), labels=labels),
        endpoint=EndpointSpec(mode=mode, ports=ports),
    )
    lifecycle.set_mode(spec, project, key)
    updates = ServiceSpec(
        update=lifecycle.update_config(deploy.get("update_config")),
        rollback=lifecycle.update_config(deploy.get("rollback_config")),
    )
    if not is_job(spec):
        spec.MergeFrom(updates)
    elif updates.ListFields():
        report.warn("update_config and rollback_config are ignored: the service runs as a job")
    set_health_mode(spec)
    set_fallback(spec)
    container = container_spec(project, key, report)
    container.mounts.extend(mounts(project, key, cluster, report))
    container.pids_limit = pids_limit(service)
    add_files(container, project, service, files)
    logging = service.get("logging", {})
    log_driver = Driver(name=logging.get("driver"), options=logging.get("options"))
    task = TaskSpec(
        container=container,
        resources=resources(service, report),
        restart=lifecycle.restart_policy(service, is_job=is_job(spec)),
        networks=attachments(project, key, report),
        log_driver=log_driver if log_driver.ListFields() else None,
        placement=_placement(service),
    )
    spec.task.CopyFrom(task)
    return spec


def _placement(service: Json) -> Placement:
    settings = service.get("deploy", {}).get("placement", {})
    for constraint in settings.get("constraints", ()):
        constraints.parse(constraint)
    placement = Placement(
        constraints=settings.get("constraints"), max_replicas=settings.get("max_replicas_per_node")
    )
    for preference in settings.get("preferences", ()):
        spread = specs_pb2.SpreadOver(spread_descriptor=preference.get("spread"))
        placement.preferences.add(spread=spread)
    if platform := service.get("platform"):
        if "/" not in platform and platform != "linux":
            platform = f"linux/{platform}"
        system, architecture, *_ = f"{platform}/".split("/")
        placement.platforms.add(os=system, architecture=architecture)
    return placement


def _check_spec(project: Project, key: str, spec: ServiceSpec, report: Report) -> None:
    """Report values that Compose accepts, but that would fail or be replaced later."""
    if SCHEDULE_LABEL in labels_of(spec) and lifecycle.must_complete(project, key):
        report.refuse("a deployment runs no scheduled job, so no service can wait for this one")
    service = project.services[key]
    if has_traefik_labels(service):
        report.warn(
            "Traefik sees container labels only on its own node: with several nodes, use"
            " deploy.labels and Traefik's swarm provider"
        )


def _check_addressing(spec: ServiceSpec, report: Report) -> None:
    """Report combinations that managers would refuse, in the terms of the Compose file."""
    port_modes = {port.publish_mode for port in spec.endpoint.ports}
    is_round_robin = spec.endpoint.mode == types_pb2.ENDPOINT_RESOLUTION_MODE_DNSRR
    if is_round_robin and types_pb2.PUBLISH_MODE_INGRESS in port_modes:
        report.refuse("endpoint_mode dnsrr cannot use the routing mesh: give its ports mode: host")
    if not addressing.parse_lenient(labels_of(spec)).slots:
        return
    if mode_of(spec) != "replicated":
        report.refuse("a job or global service cannot have a fixed address: remove the address")
    if specs_pb2.UPDATE_ORDER_START_FIRST in {spec.update.order, spec.rollback.order}:
        report.refuse("two tasks cannot share a fixed address: use the order stop-first")
