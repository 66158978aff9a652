"""Builds the engine's container configuration for an image task. This module does no I/O.

Source: moby ``daemon/cluster/executor/container/container.go``.
"""

from __future__ import annotations

import math
import platform
import posixpath
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from agent.engines.detect import EngineVersion
from agent.engines.log_limits import LogConfig
from agent.tasks.spec import has_restricted_host_port, resource_variables, task_labels
from swarm import specs
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import CPU_PERIOD
from swarm.docker.convert import to_json
from swarm.docker.file_targets import mount_paths
from swarm.docker.task_templates import expand_container
from swarm.errors import InvalidArgumentError, UnimplementedError, WireError
from swarm.model import NodeDescription, Platform, PortProtocol, PublishMode, Task
from swarm.settings import devices
from swarm.settings.stop_grace import STOP_GRACE, stop_grace_of
from swarm.task_writers import container_labels

# The first Docker API versions that support these mount options. Older engines silently ignore
# them, and would mount something other than what the user asked for.
_SUBPATH_SINCE: Final = (1, 45)
_FORCE_RECURSIVE_SINCE: Final = (1, 44)
_TMPFS_OPTIONS_SINCE: Final = (1, 46)


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSettings:
    """The network settings with which an engine creates a container.

    Attributes:
        mode: the engine's ``NetworkMode``.
        endpoints: settings by the name of the engine's network, beginning with that of ``mode``.
        publishes: whether the engine publishes the host-mode ports.
        name_server: replaces those of the service, and forwards to them. Docker does this itself.
        hosts: additional lines for ``/etc/hosts``.
    """

    mode: str = "default"
    endpoints: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    publishes: bool = True
    name_server: str = ""
    hosts: tuple[str, ...] = ()


def node_description(hostname: str) -> NodeDescription:
    """Return the description of this node that is available to templates."""
    machine = Platform(architecture=platform.machine(), os=platform.system().lower())
    return NodeDescription(hostname=hostname, platform=machine)


def container_spec(task: Task, node: str) -> specs_pb2.ContainerSpec:
    """Return a task's container spec with its templates expanded.

    ``node`` is this node's hostname.

    Raises:
        InvalidArgumentError: it is malformed.
    """
    try:
        spec = specs.container_of(task.spec)
    except WireError as error:
        raise InvalidArgumentError("the container of the task is malformed") from error
    return expand_container(spec, task, node_description(node))


def redirect_sockets(spec: specs_pb2.ContainerSpec, engines: Collection[str], api: Path) -> None:
    """Redirect bind mounts of the engine's socket to the daemon's Docker API socket.

    That API serves both the swarm and the engine.
    """
    sockets = set(map(_canonical, engines))
    for mount in spec.mounts:
        if mount.type == specs_pb2.MOUNT_TYPE_BIND and _canonical(mount.source) in sockets:
            mount.source = str(api)


def _canonical(path: str) -> str:
    path = "/" + posixpath.normpath(path).lstrip("/")
    return path.removeprefix("/var") if path.startswith("/var/run/") else path


def check_supported(task: Task, spec: specs_pb2.ContainerSpec, engine: EngineVersion) -> None:
    """Refuse a task with a setting that cannot take effect on this node.

    Raises:
        UnimplementedError: the message names the setting.
    """
    if spec.privileges.credential_spec.WhichOneof("source"):
        raise UnimplementedError("a credential spec needs a Windows node")
    if spec.isolation not in {specs_pb2.ISOLATION_DEFAULT, specs_pb2.ISOLATION_PROCESS}:
        raise UnimplementedError("an isolation other than 'default' needs a Windows node")
    for mount in spec.mounts:
        if mount.type == specs_pb2.MOUNT_TYPE_NPIPE:
            raise UnimplementedError(f"the named pipe {mount.target} needs a Windows node")
        if mount.type == specs_pb2.MOUNT_TYPE_CLUSTER:
            raise UnimplementedError(f"{mount.target}: cluster volumes are not supported")
        bind = mount.bind_options
        volume = mount.volume_options
        for option, used, since in (
            ("volume-subpath", volume.subpath, _SUBPATH_SINCE),
            ("bind-recursive=readonly", bind.read_only_force_recursive, _FORCE_RECURSIVE_SINCE),
            (
                "tmpfs options",
                mount.tmpfs_options.options not in {"", "null", "[]"},
                _TMPFS_OPTIONS_SINCE,
            ),
        ):
            if used and (engine.podman or engine.api < since):
                major, minor = since
                raise UnimplementedError(
                    f"{mount.target}: {option} needs Docker with API {major}.{minor} on this node"
                )
        if engine.podman and not mount.source and (volume.driver_config.options or volume.no_copy):
            raise UnimplementedError(
                f"{mount.target}: Podman needs a name for a volume with options"
            )
    if task.volumes:
        raise UnimplementedError("cluster volumes are not supported")


def volume_requests(spec: specs_pb2.ContainerSpec) -> list[dict[str, Any]]:
    """Return requests that create a container's named volumes in advance.

    Podman needs this, because it ignores the volume options of a mount.
    """
    requests = []
    for mount in spec.mounts:
        if mount.source and mount.HasField("volume_options"):
            options = mount.volume_options
            request = {
                "Name": mount.source,
                "Driver": options.driver_config.name or "local",
                "DriverOpts": dict(options.driver_config.options),
                "Labels": dict(options.labels),
            }
            requests.append(request)
    return requests


def container_request(
    task: Task,
    spec: specs_pb2.ContainerSpec,
    *,
    engine: EngineVersion,
    network: NetworkSettings,
    secrets: Mapping[str, Path],
) -> dict[str, Any]:
    """Return the request that creates a task's container.

    Args:
        task: the task.
        spec: the container spec with its templates expanded.
        engine: the version of the engine that receives the request.
        network: how the container is connected.
        secrets: the files of secrets and configs, by their path in the container.
    """
    ports = _host_ports(task) if network.publishes else {}
    binds, mounts = _binds_and_mounts(spec, engine, secrets)
    dns = spec.dns_config
    request: dict[str, Any] = {
        "Image": spec.image,
        "Hostname": spec.hostname,
        "Env": [*spec.env, *resource_variables(task)],
        "WorkingDir": spec.dir,
        "User": spec.user,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        "Labels": {
            **task.annotations.labels,
            **spec.labels,
            **container_labels(task),
            **task_labels(task),
        },
        "ExposedPorts": {target: {} for target in ports},
        "NetworkingConfig": {"EndpointsConfig": dict(list(network.endpoints.items())[:1])},
        "HostConfig": {
            "NetworkMode": network.mode,
            "PortBindings": ports,
            "Binds": binds,
            "Mounts": mounts,
            "ReadonlyRootfs": spec.read_only,
            "GroupAdd": list(spec.groups),
            "CapAdd": list(spec.capability_add),
            "CapDrop": list(spec.capability_drop),
            "OomScoreAdj": spec.oom_score_adj,
            "SecurityOpt": _security_options(spec.privileges),
            "Sysctls": dict(spec.sysctls),
            "ExtraHosts": _extra_hosts([*spec.hosts, *network.hosts]),
            "Dns": [network.name_server] if network.name_server else list(dns.nameservers),
            "DnsSearch": list(dns.search),
            "DnsOptions": list(dns.options),
            **_limits(task, spec),
            **_access(task),
        },
    }
    if spec.HasField("init"):
        request["HostConfig"]["Init"] = spec.init.value
    if spec.command == [""] and not spec.args:
        request["Entrypoint"] = []  # Unlike [""], this keeps the image's command.
    elif spec.command:
        request["Entrypoint"] = list(spec.command)
    if spec.args:
        request["Cmd"] = list(spec.args)
    if spec.stop_signal:
        request["StopSignal"] = spec.stop_signal
    if spec.HasField("stop_grace_period") or stop_grace_of(task) != STOP_GRACE:
        # The period then also applies when the engine itself shuts down.
        request["StopTimeout"] = max(0, math.ceil(stop_grace_of(task)))
    if spec.HasField("healthcheck"):
        request["Healthcheck"] = to_json(spec.healthcheck)
    return request


def log_config(task: Task) -> LogConfig:
    """Return the log driver and options that a task asks for."""
    driver = task.log_driver or task.spec.log_driver
    return LogConfig(driver.name, driver.options) if driver else LogConfig()


def _binds_and_mounts(
    spec: specs_pb2.ContainerSpec, engine: EngineVersion, secrets: Mapping[str, Path]
) -> tuple[list[str], list[Any]]:
    """Return the engine's ``Binds`` and ``Mounts`` for a container's volumes and secrets."""
    binds = []
    secret_mounts = []
    mounted = mount_paths(spec)
    for target, path in secrets.items():
        if target in mounted:
            continue  # The mount wins, as on Docker Swarm. The engine would refuse to have both.
        # Only a bind can request an SELinux label, but its syntax allows no colon.
        if ":" in target:
            secret_mounts.append(
                {"Type": "bind", "Source": str(path), "Target": target, "ReadOnly": True}
            )
        else:
            binds.append(f"{path}:{target}:ro,Z")  # Z labels the file for this container only
    mounts = []
    for mount in spec.mounts:
        # Podman ignores NoCopy in a mount, but not in a bind.
        if engine.podman and mount.volume_options.no_copy:
            access = "ro" if mount.read_only else "rw"
            binds.append(f"{mount.source}:{mount.target}:nocopy,{access}")
        else:
            mounts.append(to_json(mount))
    return binds, [*mounts, *secret_mounts]


def _extra_hosts(lines: list[str]) -> list[str]:
    """Convert lines of ``/etc/hosts`` into the engine's ``NAME:ADDRESS`` entries."""
    entries: list[str] = []
    for line in lines:
        if line.strip():
            address, *names = line.split()
            entries.extend(f"{name}:{address}" for name in names)
    return entries


def _limits(task: Task, spec: specs_pb2.ContainerSpec) -> dict[str, Any]:
    """Return a container's resource limits. Unset limits are left to the engine's defaults."""
    needs = specs.resources_of(task.spec)
    limits: dict[str, Any] = {}
    if memory := needs.limits.memory_bytes:
        limits["Memory"] = memory
        swap = needs.swap_bytes
        if swap is not None:
            limits["MemorySwap"] = -1 if swap < 0 else memory + swap  # -1 is unlimited
    if needs.limits.nano_cpus:
        # Engines refuse NanoCpus above the host's number of CPUs, and a service may run on small
        # nodes, too.
        limits["CpuPeriod"] = CPU_PERIOD
        limits["CpuQuota"] = needs.limits.nano_cpus * CPU_PERIOD // 1_000_000_000
    if needs.memory_swappiness is not None:
        limits["MemorySwappiness"] = needs.memory_swappiness
    if spec.pids_limit > 0:
        limits["PidsLimit"] = spec.pids_limit
    if spec.ulimits:
        limits["Ulimits"] = [to_json(ulimit) for ulimit in spec.ulimits]
    return limits


def _access(task: Task) -> dict[str, Any]:
    access = devices.parse(task.service_annotations.labels)
    if access == devices.NONE:
        return {}
    return {
        "Privileged": access.privileged,
        "Devices": [
            {"PathOnHost": source, "PathInContainer": target, "CgroupPermissions": permissions}
            for source, target, permissions in access.devices
        ],
    }


def _security_options(privileges: specs_pb2.Privileges) -> list[str]:
    options = ["no-new-privileges=true"] if privileges.no_new_privileges else []
    linux = privileges.selinux_context
    if linux.disable:
        options.append("label=disable")
    context = {"user": linux.user, "role": linux.role, "type": linux.type, "level": linux.level}
    for key, value in context.items():
        if value:
            options.append(f"label={key}:{value}")
    match privileges.seccomp.mode:
        case specs_pb2.SECCOMP_MODE_UNCONFINED:
            options.append("seccomp=unconfined")
        case specs_pb2.SECCOMP_MODE_CUSTOM:
            options.append(f"seccomp={privileges.seccomp.profile.decode('utf-8', 'replace')}")
    if privileges.apparmor.mode == specs_pb2.APP_ARMOR_MODE_DISABLED:
        options.append("apparmor=unconfined")
    return options


def _host_ports(task: Task) -> dict[str, list[dict[str, str]]]:
    """Return the engine's ``PortBindings``; an empty ``HostPort`` is any free port."""
    if has_restricted_host_port(task):
        raise InvalidArgumentError(
            "a host-mode port can be published on some addresses only by a task on overlay networks"
        )
    bindings: dict[str, list[dict[str, str]]] = {}
    if task.endpoint is None:
        return bindings
    for port in task.endpoint.ports:
        if port.publish_mode is PublishMode.HOST:
            target = f"{port.target_port}/{PortProtocol(port.protocol).name.lower()}"
            bindings.setdefault(target, []).append({"HostPort": str(port.published_port or "")})
    return bindings
