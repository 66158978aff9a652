"""Collects what a project's containers see, in a form that is the same on any host."""

from __future__ import annotations

import re
import socket
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from docker.errors import APIError

from agent.engines import log_limits
from support.projects.engines import Engine, connect
from support.projects.model import SHARED_ALIAS, VIRTUAL, Case, Facts, Project
from support.projects.sites import Site

_ADDRESS = re.compile(r"\d+\.\d+\.\d+\.\d+")
_MOUNT_OPTIONS = re.compile(r"\b(?:ro|rw|noexec|nosuid|nodev|size=\w+)\b")


class UnsettledError(Exception):
    """A container is still starting or stopping."""


@dataclass
class _Container:
    engine: Engine
    details: dict

    @property
    def service(self) -> str:
        return _service_of(self.details)

    @property
    def is_running(self) -> bool:
        return self.details["State"]["Running"]

    @property
    def root(self) -> Path:
        return self.engine.proc / str(self.details["State"]["Pid"]) / "root"


def observe(site: Site, project: Project, case: Case) -> Facts:
    """Return the facts of a project, which has been deployed in all versions of ``case``.

    If replicas disagree, a fact has all their values.

    Raises:
        UnsettledError: try again later.
    """
    values = defaultdict(set)
    try:
        containers = _current_containers(site, project, case)
        reports = [_start_report(container) for container in containers]
        for container, report in zip(containers, reports, strict=True):
            if container.is_running:
                # The default bridge has no name server, so each lookup there waits for a timeout.
                is_on_bridge = "network_mode" in case[-1]["services"].get(container.service, {})
                names = [container.service] if is_on_bridge else project.names(case)
                report.update(_look(container, names))
                report.update(_sockets(container, project))
    except (APIError, FileNotFoundError) as error:
        raise UnsettledError(str(error)) from error
    owners = {}
    for container in containers:
        for network in container.details["NetworkSettings"]["Networks"].values():
            if container.is_running:
                owners[network["IPAddress"]] = container.service
    for container, report in zip(containers, reports, strict=True):
        for name, value in (report | _engine_settings(container)).items():
            values[container.service, name].add(_normalise(name, value, container, owners))
    facts = {key: " | ".join(sorted(seen)) for key, seen in values.items()}
    for key in case[-1]["services"]:
        running = [each for each in containers if each.service == key and each.is_running]
        facts[key, "running"] = str(len(running))
        facts[key, "starts"] = str(site.starts(project, key))
    for address, key in owners.items():
        networks = case[-1]["services"].get(key, {}).get("networks", {})
        if f"'{address}'" in project.expand(str(networks)):
            facts[key, "fixed address"] = address
    return facts | _published_ports(site, project, case)


def _current_containers(site: Site, project: Project, case: Case) -> list[_Container]:
    """Return the running containers, and the last one of each command that is meant to exit."""
    containers = []
    for engine in site.engines:
        for entry in engine.containers(project.name):
            containers.append(_Container(engine, engine.api.inspect_container(entry)))
    containers.sort(key=lambda container: container.details["Created"])
    last = {container.service: container for container in containers}
    current = [container for container in containers if container.is_running]
    for key, service in case[-1]["services"].items():
        if "exit" in service.get("command", ()) and key in last and not last[key].is_running:
            current.append(last[key])
    return current


def _service_of(details: dict) -> str:
    (entry,) = (entry for entry in details["Config"]["Env"] if entry.startswith("SERVICE="))
    return entry.partition("=")[2]


def _parse(output: bytes) -> dict[str, str]:
    lines = (line.partition(":") for line in output.decode().splitlines())
    return {name: value.removeprefix(" ") for name, _, value in lines}


def _start_report(container: _Container) -> dict[str, str]:
    report = _parse(
        container.engine.api.logs(container.details).rpartition(b"started:")[2].lstrip()
    )
    if not container.is_running:
        report["exit status"] = str(container.details["State"]["ExitCode"])
    elif "listens" not in report:
        raise UnsettledError(f"{container.service} has not finished starting")
    return report


def _look(container: _Container, names: list[str]) -> dict[str, str]:
    api = container.engine.api
    report = _parse(api.exec_start(api.exec_create(container.details, ["probe", "look", *names])))
    report.pop(f"reaches {SHARED_ALIAS}", None)
    return report


def _sockets(container: _Container, project: Project) -> dict[str, str]:
    """Connect to the Unix sockets in a container's file system, which busybox cannot do."""
    report = {}
    for path in container.root.glob("sockets/*"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as client:
            if client.connect_ex(str(path)) == 0:
                report[f"socket {path.name}"] = "answers"
    if (container.root / "docker.sock").is_socket():
        with connect(container.root / "docker.sock") as api:
            listed = api.containers(
                filters={"label": f"{container.engine.project_label}={project.name}"}
            )
            services = [_service_of(api.inspect_container(entry)) for entry in listed]
        report["containers"] = " ".join(sorted(services))
    return report


def _engine_settings(container: _Container) -> dict[str, str]:
    """Return the settings that take effect outside the container."""
    config, host = container.details["Config"], container.details["HostConfig"]
    cpus = host["NanoCpus"] / 1e9 or host["CpuQuota"] / (host["CpuPeriod"] or 100_000)
    settings = {
        "stop_signal": config.get("StopSignal"),
        "stop_grace_period": config.get("StopTimeout", 10),
        "stdin_open": config["OpenStdin"],
        "logging": _without_default_rotation(host["LogConfig"]),
        "dns": host["Dns"] or [],
        "cpus": cpus,
        "labels": {key: text for key, text in config["Labels"].items() if key.startswith("test.")},
    }
    return {name: str(value) for name, value in settings.items()}


def _without_default_rotation(log: dict) -> dict:
    """Leave out the limit that only tasks get: the documented difference "Log rotation"."""
    default = {"max-size": f"{log_limits.FILE_MB}m", "max-file": str(log_limits.FILES)}
    return {**log, "Config": {}} if log["Config"] == default else log


def _normalise(name: str, value: str, container: _Container, owners: dict[str, str]) -> str:
    """Replace IDs and addresses with what they stand for."""
    match name.split(" ", maxsplit=1)[0]:
        case "name":
            return ", ".join(sorted(owners.get(address, VIRTUAL) for address in value.split()))
        case "reaches":
            return _ADDRESS.sub(lambda address: owners.get(address[0], VIRTUAL), value)
        case "mount":
            return ",".join(_MOUNT_OPTIONS.findall(value))
    return value.replace(container.details["Id"][:12], "its container's ID")


def _published_ports(site: Site, project: Project, case: Case) -> Facts:
    facts = {}
    addresses = {"loopback": "127.0.0.1", "the host": site.lab.state.require(site.host).address}
    for port, key in project.ports(case).items():
        variables = case[-1]["services"].get(key, {}).get("environment", {})
        kind = "bound port" if "BIND" in variables else "port"
        for place, address in addresses.items():
            url = f"http://{address}:{port}/cgi-bin/who"
            fetch = ("timeout", "10", "busybox", "wget", "-Y", "off", "-qO-", url)
            answer = site.lab.run(site.host, *fetch).stdout
            facts[key, f"{kind} {port[-1]} on {place}"] = answer.partition(" ")[0].removeprefix(
                "answer="
            )
    return facts
