"""Plans how a host leaves swarm mode, and describes the impact, without changing anything."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Final

from swarm.contract import LAYER2_OPTION, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.network_choice import NetworkChoice
from swarm.docker.reloads import release_of
from swarm.errors import HostError
from swarm.reports.mesh import HOST_ADDRESSES
from swarmctl.docker_snap import snap_problem
from swarmctl.migrate import (
    additions,
    attached,
    bridging,
    inventory,
    network_defaults,
    network_ids,
    plain_docker,
    probes,
    stopped,
)
from swarmctl.migrate.docker import DEFAULT_SOCKET, Docker
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.inventory import Container, Inventory, OverlayPath
from swarmctl.migrate.journal import Plan

MAX_LISTED_PORTS: Final = 10
OLDEST_ADOPTED: Final = (20, 10)
KEEPS_TEMPORARY: Final = (24, 0, 9)
"""First Docker version in which ``docker run --rm`` containers survive a live-restore restart."""


def make_plan(
    docker: Docker, *, drain: bool, networks: NetworkChoice, losses: tuple[str, ...]
) -> Plan:
    """Plan this host's migration. With ``drain``, its tasks are replaced instead of adopted."""
    sockets = []
    with contextlib.suppress(HostError):  # the check reports that
        sockets = [address for address in Dockerd(docker).listeners() if address.startswith("/")]
    containers = inventory.read_containers(docker, sockets)
    before = Inventory(containers=containers, plain_docker=plain_docker.sees(docker))
    plan = Plan(before=before, drains=drain, redirects_socket=plain_docker.can_redirect(docker))
    plan.accepted_losses = losses
    plan.networks = replace(
        bridging.complete(networks, docker), defaults=network_defaults.in_effect(docker)
    )
    dropped = attached.dropped_on_leave(docker)
    is_affected = any(dropped & container.networks.keys() for container in containers)
    modes = network_ids.modes_by_id(docker)
    plan.network_modes = {container.id: name for container, name in modes.items() if name}
    plan.delayed = _delayed_services(docker)
    if (before.tasks or is_affected or plan.network_modes or plan.delayed) and not drain:
        try:
            dockerd = Dockerd(docker)
            plan.obstacles = (*_obstacles(docker, before), *dockerd.obstacles())
            if not plan.obstacles:
                plan.untried = dockerd.try_edits()
                plan.lost_on_reload = dockerd.lost_on_reload()
                plan.config = replace(
                    dockerd.config(), pinned=json.dumps(dockerd.pinned_settings())
                )
                plan.dependents = tuple(dockerd.dependents())
                plan.restart_policies = stopped.read_policies(docker)
        except HostError as error:
            plan.obstacles = (str(error),)
    if not before.tasks:
        plan.obstacles = ()  # Without tasks, Docker can simply leave the swarm.
    with contextlib.suppress(HostError):  # dockerd is not visible
        plan.additions = additions.read(docker, plan.kept)
    return plan


def _delayed_services(docker: Docker) -> tuple[str, ...]:
    filters = json.dumps({"status": ["created"], "label": [TASK_LABEL]})
    names = set()
    for listed in docker.call("GET", "/containers/json", query={"all": "1", "filters": filters}):
        with contextlib.suppress(EngineError):  # it has been removed
            if not docker.call("GET", f"/containers/{listed['Id']}/json")["State"]["Error"]:
                names.add(listed["Names"][0].lstrip("/").partition(".")[0])
    return tuple(sorted(names))


def with_answers(
    docker: Docker, plan: Plan, address: str, warn: Callable[[str], None]
) -> Inventory:
    """Probe the ports and overlay paths that should survive, and add them to the inventory.

    ``warn`` is told what cannot be verified afterwards, because it does not answer even now.
    """
    kept = list(plan.kept)
    mesh = probes.read_mesh(docker)
    hosts = []
    for ip in (address, *mesh.nodes):
        if ":" in ip:
            hosts.append(f"[{ip}]")
        else:
            hosts.append(ip)
    own_host = hosts[0]
    targets = []
    for container in kept:
        for target in container.listens:
            is_wildcard = target.startswith(":")
            if is_wildcard:
                targets.append(own_host + target)
            else:
                targets.append(target)
    for port in mesh.ports:
        targets += [f"{host}:{port}" for host in hosts]
    ports = probes.open_ports(targets)
    if silent := sorted(_numbers(targets) - _numbers(ports)):
        listed = ", ".join(map(str, silent[:MAX_LISTED_PORTS]))
        if len(silent) > MAX_LISTED_PORTS:
            listed += f" and {len(silent) - MAX_LISTED_PORTS} more"
        warn(f"these published ports accept no TCP connection, and cannot be verified: {listed}")
    return replace(plan.before, open_ports=ports, open_paths=_open_paths(docker, kept, warn))


def _numbers(targets: Iterable[str]) -> set[int]:
    return {int(target.rpartition(":")[2]) for target in targets}


def _open_paths(
    docker: Docker, containers: list[Container], warn: Callable[[str], None]
) -> tuple[OverlayPath, ...]:
    try:
        paths = probes.overlay_paths(docker, containers)
        answering = probes.open_paths(docker, containers, paths)
    except HostError as error:
        warn(f"the overlay networks cannot be verified: {error}")
        return ()
    if silent := {path.network for path in paths} - {path.network for path in answering}:
        names = ", ".join(sorted(silent))
        warn(f"these networks carry no ping to other nodes, and cannot be verified: {names}")
    return answering


def migrate_command(networks: NetworkChoice, losses: Iterable[str], *, drain: bool) -> str:
    """Return the command that migrates this host with the options that were checked."""
    words = ["swarm", "migrate", *(["--drain"] if drain else [])]
    for name in networks.bridged:
        words += ["--bridged", name]
    for name in networks.routed:
        words += ["--routed", name]
    for loss in losses:
        words += ["--accept-loss", loss]
    return shlex.join(words)


def announce(plan: Plan) -> Iterator[str]:
    """Yield messages that describe the interruptions and changes that a plan will cause."""
    tasks = plan.before.tasks
    if plan.config is not None:
        yield (
            "The containers on this host keep running. Their overlay networks and published ports"
            " are down for about 6 s, or longer on an overloaded host. Open connections may break."
        )
        yield (
            f"dockerd is killed and started again, which ends 'docker exec' and 'docker logs -f'."
            f" Meanwhile {plan.config.path} has live-restore; it is put back afterwards."
        )
        if plan.lost_on_reload:
            yield (
                "live-restore stays on until Docker stops, because a reload would make"
                f" Docker lose: {', '.join(plan.lost_on_reload)}. Without systemd, that stop"
                " leaves the containers running."
            )
        if plan.dependents:
            yield f"systemd may restart these together with Docker: {', '.join(plan.dependents)}."
    else:
        if plan.obstacles:
            yield f"The tasks on this host cannot keep running: {'; '.join(plan.obstacles)}."
        if tasks:
            yield (
                "These tasks are stopped, and replaced on any node that can run them:"
                f" {_names(tasks)}. They lose volumes without a name."
            )
        if plan.delayed:
            yield (
                "These services have a task here that has not started. If they are global, they"
                f" may skip the rest of their restart delay: {', '.join(plan.delayed)}."
            )
        yield (
            "Standalone containers keep running. They are off their attachable networks, and this"
            " host's published ports are down, for about 10 s. On networks other than overlays,"
            " they may get other addresses. Docker is not restarted."
        )
    yield from _announce_sockets(plan)
    yield from additions.announce(plan.additions)
    if plan.bridged:
        yield (
            f"These networks stay bridged, and get the option {LAYER2_OPTION}=true:"
            f" {', '.join(plan.bridged)}. Broadcast and added addresses work between migrated"
            " nodes; nodes on Docker keep its limits."
        )
    if plan.mesh_subnets:
        yield (
            "Tasks will see the real addresses of the routing mesh's clients, instead of addresses"
            f" in the ingress subnet ({', '.join(plan.mesh_subnets)}). If a server has that subnet"
            " as an allowlist or a trusted proxy, add the addresses of its clients or proxies,"
            f" and {HOST_ADDRESSES[4]} for those that connect through localhost."
        )


def _announce_sockets(plan: Plan) -> Iterator[str]:
    if names := _names(task for task in plan.kept if task.task_id and task.has_socket):
        yield f"These tasks hold Docker's socket, and get a new container on this host: {names}."
    restarted = plan.before.to_restart
    if names := _names(container for container in restarted if container.has_socket):
        yield f"These containers hold Docker's socket, and are restarted: {names}."
    if names := _names(container for container in restarted if not container.has_socket):
        yield f"These containers share their network namespaces, and are restarted too: {names}."
    if plan.awaits_promotion:
        yield "That waits until this node is a manager again, so that proxies keep their routes."
    if plan.redirects_socket:
        yield "'swarm docker-socket on' is run, so that plain 'docker' still sees the swarm."
        if not plan.adopts:
            yield "Restart any other program that stays connected to Docker's socket afterwards."
    elif plan.before.plain_docker and (snap := snap_problem()):
        yield f"Plain 'docker' will no longer see the swarm, because {snap}"
    elif plan.before.plain_docker and not plain_docker.will_serve_swarm(DEFAULT_SOCKET):
        yield (
            "Plain 'docker' will no longer see the swarm, unless you run 'swarm docker-socket on'"
            " and restart Overswarm's daemon."
        )


def _obstacles(docker: Docker, before: Inventory) -> Iterator[str]:
    text = docker.call("GET", "/version")["Version"]
    version = release_of(text)
    if version < OLDEST_ADOPTED:
        yield f"Docker {text} is older than {OLDEST_ADOPTED[0]}.{OLDEST_ADOPTED[1]}"
    temporary = _names(container for container in before.containers if container.is_temporary)
    if temporary and version < KEEPS_TEMPORARY:
        yield f"a restart of Docker {text} would remove containers that run with --rm ({temporary})"
    for network in docker.call("GET", "/networks"):
        name, driver = network["Name"], network["Driver"]
        users = _names(container for container in before.containers if name in container.networks)
        if users and network["Scope"] == "swarm" and driver != "overlay":
            yield f"containers use the {driver} network {name} ({users})"


def _names(containers: Iterable[Container]) -> str:
    """Return a comma-separated list of container names, showing tasks as ``service.slot``."""
    names = []
    for container in containers:
        without_task_id, _, _ = container.name.rpartition(".")
        if container.task_id:
            names.append(without_task_id)
        else:
            names.append(container.name)
    return ", ".join(sorted(names))
