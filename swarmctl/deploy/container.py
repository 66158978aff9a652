"""Translates the settings of a service's process: its command, environment and privileges."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from google.protobuf.wrappers_pb2 import BoolValue

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import (
    ContainerSpec,
    DNSConfig,
    Privileges,
    Ulimit,
)
from swarm.docker.convert import Json
from swarm.settings import devices
from swarmctl.deploy.health import health_check
from swarmctl.deploy.model import FileName, Project, Report
from swarmctl.deploy.values import duration, escape_template

_SEPARATOR: Final = re.compile("[=:]")
_SELINUX_PARTS: Final = ("user", "role", "type", "level")


def container_spec(project: Project, key: str, report: Report) -> ContainerSpec:
    """Return a service's ``ContainerSpec``, without its mounts, secrets and configs."""
    service = project.services[key]
    entrypoint = service.get("entrypoint")
    arguments = service.get("command")
    if entrypoint == []:
        entrypoint = [""]  # An empty list would select the image's entrypoint.
    dns = DNSConfig(
        nameservers=service.get("dns"),
        search=service.get("dns_search"),
        options=service.get("dns_opt"),
    )
    return ContainerSpec(
        image=project.image_of(key),
        labels=project.labels_of(service),
        command=entrypoint,
        args=arguments,
        hostname=escape_template(service.get("hostname", "")),
        env=_environment({**project.proxies, **service.get("environment", {})}),
        dir=service.get("working_dir", ""),
        user=service.get("user", ""),
        groups=service.get("group_add"),
        privileges=_privileges(project, service, report),
        init=BoolValue(value=service["init"]) if "init" in service else None,
        tty=service.get("tty", False),
        open_stdin=service.get("stdin_open", False),
        read_only=service.get("read_only", False),
        stop_signal=service.get("stop_signal", ""),
        stop_grace_period=duration(service.get("stop_grace_period")),
        healthcheck=health_check(service.get("healthcheck", {})),
        hosts=sorted(map(_hosts_line, service.get("extra_hosts", ()))),
        dns_config=dns if dns.ListFields() else None,
        sysctls=service.get("sysctls"),
        capability_add=sorted(map(_capability, service.get("cap_add", ()))),
        capability_drop=sorted(map(_capability, service.get("cap_drop", ()))),
        ulimits=[_ulimit(*entry) for entry in sorted(service.get("ulimits", {}).items())],
        oom_score_adj=service.get("oom_score_adj", 0),
    )


def access_labels(service: Json) -> dict[str, str]:
    """Return the labels that stand for a service's ``devices`` and ``privileged``."""
    labels = {}
    if service.get("privileged"):
        labels[devices.PRIVILEGED] = "true"
    entries = [entry for entry in _device_entries(service) if entry.startswith("/")]
    if entries:
        labels[devices.DEVICES] = devices.format_devices(devices.parse_devices(",".join(entries)))
    return labels


def named_devices(service: Json) -> list[str]:
    """Return the devices that a service names in another way than by a path, as with CDI."""
    entries = _device_entries(service)
    return [entry.partition(":")[0] for entry in entries if not entry.startswith("/")]


def _device_entries(service: Json) -> Iterator[str]:
    for device in service.get("devices", ()):
        if isinstance(device, dict):
            parts = (device["source"], device.get("target"), device.get("permissions"))
            yield ":".join(filter(None, parts))
        else:
            yield device  # older versions of Compose keep the short syntax


def seccomp_file(option: str) -> str:
    """Return the path of the profile that an entry of ``security_opt`` names, if any."""
    name, value = split_entry(option)
    return value if name == "seccomp" and value not in {"unconfined", "builtin"} else ""


def _environment(variables: dict[str, str | None]) -> list[str]:
    entries = []
    for name, value in sorted(variables.items()):
        # A bare name unsets the image's variable, as it does under Compose.
        entries.append(name if value is None else f"{name}={escape_template(value)}")
    return entries


def split_entry(entry: str) -> tuple[str, str]:
    """Split ``NAME=VALUE`` or ``NAME:VALUE``. The value of a bare name is empty."""
    name, *rest = _SEPARATOR.split(entry, maxsplit=1)
    return name, "".join(rest)


def _hosts_line(entry: str) -> str:
    name, address = split_entry(entry)
    return f"{address} {name}"


def _capability(name: str) -> str:
    name = name.upper().removeprefix("CAP_")
    return name if name == "ALL" else f"CAP_{name}"


def _ulimit(name: str, limit: int | Json) -> Ulimit:
    if isinstance(limit, int):
        return Ulimit(name=name, soft=limit, hard=limit)
    return Ulimit(name=name, soft=limit.get("soft", 0), hard=limit.get("hard", 0))


def _privileges(project: Project, service: Json, report: Report) -> Privileges | None:
    options = service.get("security_opt", ())
    privileges = Privileges()
    for option in options:
        name, value = split_entry(option)
        part, _, context = value.partition(":")
        match name, value:
            case "no-new-privileges", "" | "true" | "false":
                privileges.no_new_privileges = value != "false"
            case "seccomp", "unconfined":
                privileges.ClearField("seccomp")
                privileges.seccomp.mode = specs_pb2.SECCOMP_MODE_UNCONFINED
            case "seccomp", _ if seccomp_file(option):
                privileges.seccomp.mode = specs_pb2.SECCOMP_MODE_CUSTOM
                privileges.seccomp.profile = project.contents[FileName("seccomp", value)]
            case "apparmor", "unconfined":
                privileges.apparmor.mode = specs_pb2.APP_ARMOR_MODE_DISABLED
            case "apparmor", "docker-default":
                privileges.apparmor.mode = specs_pb2.APP_ARMOR_MODE_DEFAULT
            case "label", "disable":
                privileges.selinux_context.disable = True
            case "label", _ if part in _SELINUX_PARTS:
                setattr(privileges.selinux_context, part, context)
            case "systempaths", "unconfined":
                pass  # See needed_keys.
            case _:
                report.refuse(f"security_opt {option} is not supported by services: remove it")
    has_effect = any(split_entry(option)[0] != "systempaths" for option in options)
    return privileges if has_effect else None
