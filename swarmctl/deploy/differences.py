"""Describes the settings that take effect, but not quite as under Compose."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from swarm.docker.convert import Json
from swarm.reports.mesh import HOST_ADDRESSES
from swarm.settings import interfaces
from swarmctl.deploy.container import split_entry
from swarmctl.deploy.files import KINDS
from swarmctl.deploy.model import Project
from swarmctl.deploy.values import has_placeholder
from swarmctl.text import listed


def describe_service(project: Project, key: str) -> Iterator[str]:
    """Yield lines for a service's row in the plan."""
    service = project.services[key]
    texts = {**service.get("environment", {}), "hostname": service.get("hostname")}
    if templates := [name for name, text in texts.items() if has_placeholder(text or "")]:
        yield f"Swarm's placeholders in {listed(templates)} are expanded"
    is_round_robin = service.get("deploy", {}).get("endpoint_mode") == "dnsrr"
    has_names = bool(service.get("networks")) and not is_round_robin
    if has_names and service.get("hostname") and "healthcheck" not in service:
        yield "has a hostname, so its other names may resolve to the virtual address even inside it"
    # Compose sorts the entries when it prints a project, so their order is lost.
    hosts = map(split_entry, service.get("extra_hosts", ()))
    counts = Counter((name, ":" in address) for name, address in hosts)
    for name in sorted({name for (name, _), count in counts.items() if count > 1}):
        yield f"in extra_hosts, the addresses of {name} are sorted"
    for kind in KINDS:
        for entry in service.get(f"{kind}s", ()):
            source = entry["source"]
            settings = entry.keys() & {"uid", "gid", "mode"}
            if settings and "file" in project.config[f"{kind}s"][source]:
                yield f"the {kind} {source} gets its {listed(settings)}, which Compose ignores"
    yield from _describe_interfaces(project, service)


def _describe_interfaces(project: Project, service: Json) -> Iterator[str]:
    """Yield what a service with its own routes or firewall must know about its interfaces."""
    is_admin = interfaces.has_net_admin(service.get("cap_add", ()), service.get("cap_drop", ()))
    if not (is_admin or service.get("privileged")) or not service.get("networks"):
        return
    networks = [project.config.get("networks", {}).get(name, {}) for name in service["networks"]]
    if not all(network.get("internal") for network in networks):
        yield "on an overlay network, eth0 is no longer the way out: use eth+ in its own rules"
    if not interfaces.has_docker_names(project.labels_of(service.get("deploy", {}))):
        yield f"for eth+ to match all interfaces, add {interfaces.NAMES}=docker to deploy.labels"


def describe_project(project: Project) -> Iterator[str]:
    """Yield notes for the end of the plan, which would otherwise repeat for many services."""
    services = project.services.values()
    if any(service.get("secrets") or service.get("configs") for service in services):
        yield (
            "secrets and configs are read-only copies; by default, root owns them and all can read"
            " them, unless their files are private"
        )
    if any(service.get("ports") and service.get("networks") for service in services):
        yield "a published port needs a server that listens on all addresses, not on its own name"
    if any(map(_uses_mesh, services)):
        yield (
            f"a client of a port on localhost, such as a proxy, appears as {HOST_ADDRESSES[4]}:"
            " add that to the application's trusted proxies or allowed clients"
        )
    if any(map(_reserves_memory, services)):
        yield "a memory reservation counts for scheduling, but sets no soft limit"
    for alias, targets in link_targets(project).items():
        yield f"the link {alias} is an alias of {listed(targets)} for every service on its networks"


def link_targets(project: Project) -> dict[str, set[str]]:
    """Return the services to which links give another name, by that name."""
    targets = defaultdict(set)
    for service in project.services.values():
        for link in service.get("links", ()):
            target, _, alias = link.partition(":")
            if alias not in {"", target} and target in project.services:
                targets[alias].add(target)
            if "container_name" in project.services.get(target, {}):
                targets[f"{project.name}-{target}-1"].add(target)
    return targets


def _uses_mesh(service: Json) -> bool:
    has_mesh_port = any(port.get("mode") != "host" for port in service.get("ports", ()))
    return has_mesh_port and service.get("network_mode") != "host"


def _reserves_memory(service: Json) -> bool:
    reserved = service.get("deploy", {}).get("resources", {}).get("reservations", {})
    return bool(reserved.get("memory") or service.get("mem_reservation"))
