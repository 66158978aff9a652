"""Finds the settings by which a service depends on the host where its project was deployed."""

from __future__ import annotations

import re
from pathlib import PurePosixPath
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.convert import Json
from swarm.settings import devices
from swarmctl.deploy.data import may_leave_data
from swarmctl.deploy.model import Project, StackService
from swarmctl.deploy.specs import is_global, labels_of, mounts_of

_ON_EVERY_NODE: Final = ("/etc/localtime", "/etc/timezone", "/lib/modules", "/dev/net/tun")
_BRIDGE_GATEWAY: Final = re.compile(r"(?<![\d.])172\.17\.0\.1(?!\d)")
"""The host's address on Docker's default bridge."""
_ON_THIS_HOST: Final = re.compile(r"(\w+://)?(localhost|127\.[\d.]+|\[::1\])(:\d+)?(/.*)?")


def project_path(project: Project, spec: ServiceSpec) -> str:
    """Return a path in the project's directory that a service mounts, if there is one.

    Paths that travel with the release are relative, and a project that has no others may have no
    directory on the server.
    """
    for path in host_paths(spec):
        is_below = project.directory and PurePosixPath(path).is_relative_to(project.directory)
        if is_below or path.split("/")[0] == ".":
            return path
    return ""


def host_need(project: Project, service: StackService) -> str:
    """Return what a service needs from one host, unless its file was written for several."""
    spec = service.spec
    if is_for_several_hosts(spec):
        return ""
    if project.services[service.key].get("network_mode") == "host":
        return "the host's network"
    if has_traefik_labels(project.services[service.key]):
        return "container labels for Traefik"
    paths = host_paths(spec)
    paths += [device.source for device in devices.parse_lenient(labels_of(spec)).devices]
    return next((path for path in paths if path not in _ON_EVERY_NODE), "")


def host_address(spec: ServiceSpec) -> str:
    """Return an address in a spec that stands for whichever host runs the task, if it has one."""
    container = spec.task.container
    if any(line.startswith("host-gateway ") for line in container.hosts):
        return "host-gateway"
    texts = [*container.hosts, *container.dns_config.nameservers, *container.env]
    if any(map(_BRIDGE_GATEWAY.search, [*texts, *container.command, *container.args])):
        return "the host's address on Docker's bridge"
    driver = spec.task.log_driver
    default = "localhost" if driver.name == "fluentd" else ""
    collector = driver.options.get(f"{driver.name}-address", default)
    if _ON_THIS_HOST.fullmatch(collector):
        return "a log collector on its host"
    modes = {port.publish_mode for port in spec.endpoint.ports}
    if types_pb2.PUBLISH_MODE_HOST in modes and spec.replicated.replicas == 1:
        return "a port with mode: host"
    return ""


def is_for_several_hosts(spec: ServiceSpec) -> bool:
    """Return whether a service's file says where it runs, or that it may run anywhere."""
    return bool(spec.task.placement.constraints) or is_global(spec) or may_leave_data(spec)


def has_traefik_labels(service: Json) -> bool:
    """Return whether a Compose service expects Traefik to find its containers in the engine."""
    labels = service.get("labels", {})
    is_disabled = labels.get("traefik.enable") == "false"
    return not is_disabled and any(label.startswith("traefik.") for label in labels)


def host_paths(spec: ServiceSpec, *, only_writable: bool = False) -> list[str]:
    """Return the host paths that a service mounts, directly or as the device of a volume."""
    mounts = [mount for mount in mounts_of(spec) if not (only_writable and mount.read_only)]
    return list(filter(None, map(host_path, mounts)))


def host_path(mount: specs_pb2.Mount) -> str:
    """Return the host path behind a mount, or an empty string."""
    if mount.type == specs_pb2.MOUNT_TYPE_BIND:
        return mount.source
    options = mount.volume_options.driver_config.options
    return options.get("device", "") if "bind" in options.get("o", "") else ""
