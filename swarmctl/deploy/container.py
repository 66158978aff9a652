"""Translates the settings of a service's process: its command, environment and privileges."""

from __future__ import annotations

import base64
import re
from typing import Final

from swarm.docker.convert import Json
from swarm.settings import devices
from swarmctl.deploy.model import FileName, Project, Report
from swarmctl.deploy.values import duration, escape_template, present

_SEPARATOR: Final = re.compile("[=:]")
_SELINUX_PARTS: Final = ("user", "role", "type", "level")


def container_spec(project: Project, key: str, report: Report) -> Json:
    """Return a service's ``ContainerSpec``, without its mounts, secrets and configs."""
    service = project.services[key]
    entrypoint = service.get("entrypoint")
    arguments = service.get("command")
    # In a spec, an empty list selects the image's default.
    if entrypoint in ([], [""]):
        if not arguments:
            report.refuse("an empty entrypoint needs a command")
        entrypoint, arguments = arguments, None
    return present(
        Image=project.image_of(key),
        Labels=project.labels_of(service),
        Command=entrypoint,
        Args=arguments,
        Hostname=escape_template(service.get("hostname", "")),
        Env=_environment(service.get("environment", {})),
        Dir=service.get("working_dir"),
        User=service.get("user"),
        Groups=service.get("group_add"),
        Privileges=_privileges(project, service, report),
        Init=service.get("init"),
        TTY=service.get("tty"),
        OpenStdin=service.get("stdin_open"),
        ReadOnly=service.get("read_only"),
        StopSignal=service.get("stop_signal"),
        StopGracePeriod=duration(service.get("stop_grace_period")),
        Healthcheck=_health_check(service.get("healthcheck", {})),
        Hosts=sorted(map(_hosts_line, service.get("extra_hosts", ()))),
        DNSConfig=present(
            Nameservers=service.get("dns"),
            Search=service.get("dns_search"),
            Options=service.get("dns_opt"),
        ),
        Sysctls=service.get("sysctls"),
        CapabilityAdd=sorted(map(_capability, service.get("cap_add", ()))),
        CapabilityDrop=sorted(map(_capability, service.get("cap_drop", ()))),
        Ulimits=[_ulimit(*entry) for entry in sorted(service.get("ulimits", {}).items())],
        OomScoreAdj=service.get("oom_score_adj"),
    )


def access_labels(service: Json, report: Report) -> dict[str, str]:
    """Return the labels that stand for a service's ``devices`` and ``privileged``."""
    labels = {}
    if service.get("privileged"):
        labels[devices.PRIVILEGED] = "true"
    entries = []
    for device in service.get("devices", ()):
        entry = device  # older versions of Compose keep the short syntax
        if isinstance(device, dict):
            parts = (device["source"], device.get("target"), device.get("permissions"))
            entry = ":".join(filter(None, parts))
        if entry.startswith("/"):
            entries.append(entry)
        else:
            report.warn(f"devices: {entry.partition(':')[0]} is ignored: name a path below /dev")
    if entries:
        labels[devices.DEVICES] = devices.format_devices(devices.parse_devices(",".join(entries)))
    return labels


def seccomp_file(option: str) -> str:
    """Return the path of the profile that an entry of ``security_opt`` names, if any."""
    name, value = _split(option)
    return value if name == "seccomp" and value not in {"unconfined", "builtin"} else ""


def _environment(variables: dict[str, str | None]) -> list[str]:
    entries = []
    for name, value in sorted(variables.items()):
        # A bare name unsets the image's variable, as it does under Compose.
        entries.append(name if value is None else f"{name}={escape_template(value)}")
    return entries


def _health_check(check: Json) -> Json:
    if check.get("disable"):
        return {"Test": ["NONE"]}
    return present(
        Test=check.get("test"),
        Interval=duration(check.get("interval")),
        Timeout=duration(check.get("timeout")),
        StartPeriod=duration(check.get("start_period")),
        StartInterval=duration(check.get("start_interval")),
        Retries=check.get("retries"),
    )


def _split(entry: str) -> tuple[str, str]:
    """Split ``NAME=VALUE`` or ``NAME:VALUE``. The value of a bare name is empty."""
    name, *rest = _SEPARATOR.split(entry, maxsplit=1)
    return name, "".join(rest)


def _hosts_line(entry: str) -> str:
    name, address = _split(entry)
    return f"{address} {name}"


def _capability(name: str) -> str:
    name = name.upper().removeprefix("CAP_")
    return name if name == "ALL" else f"CAP_{name}"


def _ulimit(name: str, limit: int | Json) -> Json:
    if isinstance(limit, int):
        return {"Name": name, "Soft": limit, "Hard": limit}
    return {"Name": name, "Soft": limit.get("soft", 0), "Hard": limit.get("hard", 0)}


def _privileges(project: Project, service: Json, report: Report) -> Json:
    privileges: Json = {}
    for option in service.get("security_opt", ()):
        name, value = _split(option)
        part, _, context = value.partition(":")
        match name, value:
            case "no-new-privileges", "" | "true" | "false":
                privileges["NoNewPrivileges"] = value != "false"
            case "seccomp", "unconfined":
                privileges["Seccomp"] = {"Mode": "unconfined"}
            case "seccomp", _ if seccomp_file(option):
                profile = base64.b64encode(project.contents[FileName("seccomp", value)])
                privileges["Seccomp"] = {"Mode": "custom", "Profile": profile.decode()}
            case "apparmor", "unconfined":
                privileges["AppArmor"] = {"Mode": "disabled"}
            case "apparmor", "docker-default":
                privileges["AppArmor"] = {"Mode": "default"}
            case "label", "disable":
                privileges.setdefault("SELinuxContext", {})["Disable"] = True
            case "label", _ if part in _SELINUX_PARTS:
                privileges.setdefault("SELinuxContext", {})[part.title()] = context
            case "systempaths", "unconfined":
                report.warn(f"security_opt {option} is ignored: system paths stay masked")
            case _:
                report.refuse(f"security_opt {option} is not supported by services: remove it")
    return privileges
