"""What an engine is asked to create for a task with an image. Pure.

Source: moby ``daemon/cluster/executor/container/container.go``, SwarmKit ``template``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from google.protobuf.message import DecodeError

from agent.runtime.bundle import hosts_file, resolv_conf
from agent.tasks.spec import task_labels, task_name, workload_id
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.docker.convert import to_json
from swarm.docker.template import Budget, render
from swarm.errors import InvalidArgumentError
from swarm.model import PortProtocol, PublishMode, Task

NETWORK_LABEL: Final = "overswarm.network"
"""Label of the container that holds the network namespace of a task."""

CPU_PERIOD: Final = 100_000
"""Microseconds."""

NAME_FILES: Final = ("hostname", "hosts", "resolv.conf")
"""Files in ``/etc`` by which a container on our networks finds names."""


def container_spec(task: Task, node: str) -> specs_pb2.ContainerSpec:
    """Return the container of a task, with templates such as ``{{.Task.Slot}}`` filled in.

    Args:
        task: the task.
        node: host name of this node.

    Raises:
        InvalidArgumentError: it is malformed.
        UnimplementedError: it needs something that this node does not support.
    """
    try:
        spec = specs_pb2.ContainerSpec.FromString(task.spec.container or b"")
    except DecodeError as error:
        raise InvalidArgumentError("the container of the task is malformed") from error
    values = {
        "Service": {
            "ID": task.service_id,
            "Name": task.service_annotations.name,
            "Labels": dict(task.service_annotations.labels),
        },
        "Node": {"ID": task.node_id, "Hostname": node},
        "Task": {"ID": task.id, "Name": task_name(task), "Slot": task.slot or task.node_id},
    }
    budget = Budget()
    spec.hostname = render(spec.hostname, values, budget)
    spec.env[:] = [render(each, values, budget) for each in spec.env]
    for mount in spec.mounts:
        mount.source = render(mount.source, values, budget)
    return spec


def hostname(task: Task, spec: specs_pb2.ContainerSpec) -> str:
    return spec.hostname or workload_id(task.id)[:12]


def name_files(
    task: Task, spec: specs_pb2.ContainerSpec, addresses: Iterable[str]
) -> dict[str, str]:
    """Return the content of :data:`NAME_FILES`."""
    name, dns = hostname(task, spec), spec.dns_config
    extra = [each.partition(" ") for each in spec.hosts]  # ADDRESS NAME...
    return {
        "hostname": f"{name}\n",
        "hosts": hosts_file([(ip, names) for ip, _, names in extra], name, addresses),
        "resolv.conf": resolv_conf(dns.search, dns.options or ("ndots:0",)),
    }


def network_request(task: Task, spec: specs_pb2.ContainerSpec, image: str) -> dict[str, Any]:
    """Return the container that holds a task's network namespace before the command starts."""
    return {
        "Image": image,
        "Entrypoint": ["/pause", "-P"],
        "Hostname": hostname(task, spec),
        "Labels": {NETWORK_LABEL: "", **task_labels(task)},
        "HostConfig": {"NetworkMode": "none", "Sysctls": _sysctls(spec, network=True)},
    }


def container_request(
    task: Task,
    spec: specs_pb2.ContainerSpec,
    *,
    network: str,
    files: Path | None,
    secrets: Mapping[str, Path] = MappingProxyType({}),
) -> dict[str, Any]:
    """Return the container that runs the command.

    Args:
        task: the task.
        spec: from :func:`container_spec`.
        network: id of the container with its network namespace; empty for the engine's default network.
        files: directory with :func:`name_files`; None with the default network.
        secrets: secrets and configs by their path in the container.
    """
    ports = [] if network else _host_ports(task)
    request: dict[str, Any] = {
        "Image": spec.image,
        "Env": list(spec.env),
        "WorkingDir": spec.dir,
        "User": spec.user,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        "Labels": {**spec.labels, **task_labels(task)},
        "ExposedPorts": {target: {} for target, _ in ports},
        "HostConfig": {
            "NetworkMode": f"container:{network}" if network else "default",
            "PortBindings": {target: [{"HostPort": published}] for target, published in ports},
            "Binds": [
                *(f"{files / name}:/etc/{name}" for name in NAME_FILES if files),
                *(f"{path}:{target}:ro" for target, path in secrets.items()),
            ],
            "Mounts": [to_json(each) for each in spec.mounts],
            "ReadonlyRootfs": spec.read_only,
            "GroupAdd": list(spec.groups),
            "CapAdd": list(spec.capability_add),
            "CapDrop": list(spec.capability_drop),
            "OomScoreAdj": spec.oom_score_adj,
            "SecurityOpt": _security_options(spec.privileges),
            "Sysctls": _sysctls(spec, network=False),
            **_limits(task, spec),
        },
    }
    if not network:
        request["Hostname"] = spec.hostname
        request["HostConfig"] |= {
            "Sysctls": dict(spec.sysctls),
            "ExtraHosts": [
                f"{name}:{ip}" for ip, _, name in (e.partition(" ") for e in spec.hosts)
            ],
            "Dns": list(spec.dns_config.nameservers),
            "DnsSearch": list(spec.dns_config.search),
            "DnsOptions": list(spec.dns_config.options),
        }
    if spec.HasField("init"):
        request["HostConfig"]["Init"] = spec.init.value
    if spec.command:
        request["Entrypoint"] = list(spec.command)
    if spec.args:
        request["Cmd"] = list(spec.args)
    if spec.stop_signal:
        request["StopSignal"] = spec.stop_signal
    if spec.HasField("healthcheck"):
        request["Healthcheck"] = to_json(spec.healthcheck)
    if task.log_driver is not None and task.log_driver.name:
        request["HostConfig"]["LogConfig"] = {
            "Type": task.log_driver.name,
            "Config": dict(task.log_driver.options),
        }
    return request


def _sysctls(spec: specs_pb2.ContainerSpec, *, network: bool) -> dict[str, str]:
    """Return the settings of the network namespace, or the others."""
    return {
        name: value for name, value in spec.sysctls.items() if name.startswith("net.") is network
    }


def _limits(task: Task, spec: specs_pb2.ContainerSpec) -> dict[str, Any]:
    """Return the limits of a container; without any, the engine's defaults apply."""
    needs = types_pb2.ResourceRequirements.FromString(task.spec.resources or b"")
    limits: dict[str, Any] = {}
    if needs.limits.memory_bytes:
        limits["Memory"] = needs.limits.memory_bytes
    if needs.limits.nano_cpus:
        limits["CpuPeriod"] = CPU_PERIOD
        limits["CpuQuota"] = needs.limits.nano_cpus * CPU_PERIOD // 1_000_000_000
    if needs.HasField("swap_bytes") and needs.limits.memory_bytes:
        limits["MemorySwap"] = needs.limits.memory_bytes + needs.swap_bytes.value
    if needs.HasField("memory_swappiness"):
        limits["MemorySwappiness"] = needs.memory_swappiness.value
    if spec.pids_limit:
        limits["PidsLimit"] = spec.pids_limit
    if spec.ulimits:
        limits["Ulimits"] = [to_json(each) for each in spec.ulimits]
    return limits


def _security_options(privileges: specs_pb2.Privileges) -> list[str]:
    options = ["no-new-privileges"] if privileges.no_new_privileges else []
    linux = privileges.selinux_context
    if linux.disable:
        options.append("label=disable")
    options += [
        f"label={key}:{value}"
        for key, value in (
            ("user", linux.user), ("role", linux.role), ("type", linux.type), ("level", linux.level)
        )
        if value
    ]  # fmt: skip
    match privileges.seccomp.mode:
        case specs_pb2.SECCOMP_MODE_UNCONFINED:
            options.append("seccomp=unconfined")
        case specs_pb2.SECCOMP_MODE_CUSTOM:
            options.append(f"seccomp={privileges.seccomp.profile.decode('utf-8', 'replace')}")
    if privileges.apparmor.mode == specs_pb2.APP_ARMOR_MODE_DISABLED:
        options.append("apparmor=unconfined")
    return options


def _host_ports(task: Task) -> list[tuple[str, str]]:
    """Return the ports that the engine publishes, as ("80/tcp", "8080"); "0" for any."""
    return [
        (f"{port.target_port}/{PortProtocol(port.protocol).name.lower()}", str(port.published_port))
        for port in (() if task.endpoint is None else task.endpoint.ports)
        if port.publish_mode is PublishMode.HOST
    ]
