"""Records the workloads before a migration or an undo, and finds differences afterwards."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from swarm.contract import TASK_LABEL
from swarm.docker.containers import InspectedContainer, endpoints_of, ports_of, sandbox_of
from swarm.model import Service, Task, TaskState
from swarmctl.migrate.docker import Docker

SERVICE_ID_LABEL: Final = "com.docker.swarm.service.id"


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """A snapshot of a running container, for comparison after a migration.

    Attributes:
        task_id: empty for a standalone container.
        networks: its addresses by the name of the network, except for the ingress network.
        ports: the ports that it publishes on this host, such as ``8080->80/tcp``.
        listens: ``host:port`` of each fixed TCP port. An empty host means any address.
        volumes: names of volumes, and sources of other mounts.
        has_socket: it has mounted the engine's socket.
        netns: the path of its network namespace, below the engine's root.
        netns_owner: the name or ID of the container whose network namespace it shares.
    """

    id: str
    name: str
    task_id: str = ""
    service_id: str = ""
    started_at: str = ""
    is_healthy: bool = True
    is_temporary: bool = False
    networks: Mapping[str, str] = field(default_factory=dict)
    ports: tuple[str, ...] = ()
    listens: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    named_volumes: tuple[str, ...] = ()
    has_socket: bool = False
    netns: str = ""
    netns_owner: str = ""

    @property
    def key(self) -> str:
        """The task ID if there is one, otherwise the container ID.

        It stays the same when a task gets a new container.
        """
        return self.task_id or self.id

    @property
    def service(self) -> str:
        """The name of a task's service, which cannot contain a dot."""
        return self.name.partition(".")[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlayPath:
    """A route to probe, from a local container to containers on another node.

    ``source`` is the local container's key, and ``peers`` are the remote addresses.
    """

    source: str
    network: str
    node: str
    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """A snapshot of the containers, reachable ports and services that one host can see.

    Attributes:
        open_ports: published TCP ports that answer: this host's, and the mesh's on other nodes.
        open_paths: the overlay paths on which remote containers answer pings.
        running: the number of running tasks by the name of their service.
        elsewhere: the names of the services of the tasks on other nodes, by task id.
        plain_docker: the role shown on Docker's default socket: ``manager``, ``worker`` or nothing.
        is_redirected: our daemon serves Docker's default socket, or is about to do so again.
    """

    containers: tuple[Container, ...] = ()
    open_ports: tuple[str, ...] = ()
    open_paths: tuple[OverlayPath, ...] = ()
    running: Mapping[str, int] = field(default_factory=dict)
    elsewhere: Mapping[str, str] = field(default_factory=dict)
    plain_docker: str = ""
    is_redirected: bool = False

    @property
    def tasks(self) -> list[Container]:
        return [container for container in self.containers if container.task_id]

    @property
    def to_restart(self) -> list[Container]:
        """The standalone containers with the engine's socket, then those in their namespaces."""
        holders = [own for own in self.containers if own.has_socket and not own.task_id]
        owners = {holder.id for holder in holders} | {holder.name for holder in holders}
        sidecars = [container for container in self.containers if container.netns_owner in owners]
        return [holder for holder in holders if holder not in sidecars] + sidecars


class Promise(Enum):
    """The expected effect of a migration or an undo on this host's containers."""

    ADOPT = auto()
    """Containers keep running, except for those that mount the engine's socket."""
    AWAIT_PROMOTION = auto()
    """All containers keep running. Those with the engine's socket restart after the promotion."""
    DRAIN = auto()
    """Tasks are replaced, and standalone containers keep running."""
    RESTART = auto()
    """All containers restart."""


class Difference(NamedTuple):
    """An unexpected change and its remedy. ``is_final`` means that waiting will not fix it."""

    problem: str
    repair: str
    is_final: bool = False


def read_containers(docker: Docker, other_sockets: Iterable[str] = ()) -> tuple[Container, ...]:
    """Describe the running containers. The engine also listens on ``other_sockets``."""
    others = set(map(os.path.realpath, other_sockets))

    def is_socket(path: str) -> bool:
        return docker.is_own_socket(path) or os.path.realpath(path) in others

    networks = docker.call("GET", "/networks")
    ingress = {network["Name"] for network in networks if network.get("Ingress")}
    return tuple(_container(details, is_socket, ingress) for details in docker.containers())


def docker_tasks(docker: Docker, node_id: str) -> tuple[dict[str, int], dict[str, str]]:
    """Fetch the running task counts and the tasks on other nodes from Docker's manager.

    They correspond to ``running`` and ``elsewhere`` in :class:`Inventory`.
    """
    names = {
        service["ID"]: service["Spec"]["Name"]
        for service in docker.call("GET", "/services")
        if "JobStatus" not in service
    }
    running = []
    for task in docker.call("GET", "/tasks"):
        if task.get("ServiceID") not in names:
            continue
        if task["Status"]["State"] == "running" and task["DesiredState"] == "running":
            running.append((task["ID"], names[task["ServiceID"]], task["NodeID"]))
    return _counted(running, node_id)


def our_tasks(
    services: Iterable[Service], tasks: Iterable[Task], node_id: str
) -> tuple[dict[str, int], dict[str, str]]:
    """Compute the running task counts and the tasks on other nodes from our manager's objects."""
    names = {
        service.id: service.spec.annotations.name
        for service in services
        if service.job_status is None
    }
    running = [
        (task.id, names[task.service_id], task.node_id)
        for task in tasks
        if task.service_id in names and task.status.state is task.desired_state is TaskState.RUNNING
    ]
    return _counted(running, node_id)


def differences(before: Inventory, now: Inventory, promise: Promise) -> list[Difference]:
    """Return the changes between two inventories that ``promise`` does not allow.

    New containers, tasks and ports are ignored.
    """
    changes: list[Difference] = []
    current = {container.key: container for container in now.containers}
    to_restart = before.to_restart
    for old in before.containers:
        if not old.task_id or promise in {Promise.ADOPT, Promise.AWAIT_PROMOTION}:
            changes += _compare(old, current.get(old.key), promise, must_restart=old in to_restart)
    if promise is Promise.RESTART:
        changes += _stranded(before, now)
    for name, expected in sorted(before.running.items()):
        actual = now.running.get(name, 0)
        if actual < expected:
            problem = f"service {name} runs {actual} of its {expected} tasks"
            repair = (
                f"see 'docker service ps {name}' on a manager;"
                f" 'docker service update --force {name}' starts them"
            )
            changes.append(Difference(problem, repair))
    ended = {name for task_id, name in before.elsewhere.items() if task_id not in now.elsewhere}
    for name in sorted(ended):
        problem = f"service {name} has lost a task on another node"
        repair = f"see 'docker service ps {name}' for the reason"
        changes.append(Difference(problem, repair, is_final=True))
    for target in before.open_ports:
        if target not in now.open_ports:
            problem = f"port {target} does not accept connections"
            changes.append(Difference(problem, "see 'swarm doctor'"))
    for path in before.open_paths:
        if path.source in current and path not in now.open_paths:
            problem = (
                f"{current[path.source].name} no longer reaches {path.network}"
                f" on the node {path.node} ({', '.join(path.peers)})"
            )
            repair = "see 'swarm doctor' on a manager, and the firewall between the two hosts"
            changes.append(Difference(problem, repair))
    if before.plain_docker and not now.plain_docker:
        repair = "run 'swarm docker-socket on', and restart the daemon"
        problem = "plain 'docker' does not see the swarm"
        is_final = promise is not Promise.RESTART and not now.is_redirected
        changes.append(Difference(problem, repair, is_final))
    return changes


def _compare(
    old: Container, new: Container | None, promise: Promise, *, must_restart: bool
) -> Iterator[Difference]:
    name = old.name
    start = f"docker service ps {old.service}" if old.task_id else f"docker start {name}"
    if new is None:
        yield Difference(f"{name} does not run", start)
        return
    restarts = promise is Promise.RESTART or old.has_socket or must_restart
    is_due = must_restart and promise in {Promise.ADOPT, Promise.DRAIN}
    if is_due and new.started_at == old.started_at:
        yield Difference(f"{name} has not been restarted", f"docker restart {name}")
    if not restarts and (new.id, new.started_at) != (old.id, old.started_at):
        yield Difference(f"{name} has restarted", f"see 'docker logs {name}'", is_final=True)
    is_replaced = old.task_id and old.has_socket and promise is Promise.ADOPT
    if is_replaced and (new.id == old.id or not new.is_healthy):
        yield Difference(f"{name} has no working replacement yet", start)
    for network, addresses in sorted(old.networks.items()):
        repair = start if old.task_id else f"docker network connect {network} {name}"
        # Our copy of a network gets a suffix if its name is taken.
        if network not in new.networks and addresses not in new.networks.values():
            yield Difference(f"{name} is not connected to {network}", repair)
        elif not restarts and addresses != new.networks.get(network, addresses):
            yield Difference(
                f"{name} has the address {new.networks[network]} on {network}, instead of"
                f" {addresses}",
                "update whatever uses the address instead of the name",
                is_final=True,
            )
    lost = sorted(set(old.ports) - set(new.ports))
    if lost and not old.task_id and not restarts:
        yield Difference(f"{name} no longer publishes {', '.join(lost)}", f"docker restart {name}")
    if lost := sorted(set(old.volumes) - set(new.volumes)):
        yield Difference(f"{name} has lost {', '.join(lost)}", start, is_final=True)


def _stranded(before: Inventory, now: Inventory) -> Iterator[Difference]:
    """Yield a difference for each local volume that its service no longer uses."""
    in_use: set[str] = set()
    for task in now.tasks:
        in_use.update(task.named_volumes)
    used: set[tuple[str, str]] = set()
    for task in before.tasks:
        used.update((task.service, volume) for volume in task.named_volumes)
    for service, volume in sorted(used):
        if service in before.running and volume not in in_use:
            yield Difference(
                f"service {service} no longer uses its volume {volume} on this host",
                f"docker service update --constraint-add node.hostname==HOST {service}",
            )


def _counted(
    running: list[tuple[str, str, str]], node_id: str
) -> tuple[dict[str, int], dict[str, str]]:
    counts = Counter(name for _, name, _ in running)
    return dict(counts), {task_id: name for task_id, name, node in running if node != node_id}


def _container(
    details: InspectedContainer, is_socket: Callable[[str], bool], ingress: set[str]
) -> Container:
    labels = details["Config"]["Labels"] or {}
    mounts = [mount for mount in details["Mounts"] if mount["Type"] in {"volume", "bind"}]
    sockets = [mount for mount in mounts if is_socket(mount["Source"])]
    host_config = details["HostConfig"]
    mode, _, owner = host_config["NetworkMode"].partition(":")
    networks = {}
    for name, endpoint in endpoints_of(details).items():
        if endpoint["EndpointID"] and name not in ingress:
            addresses = (endpoint["IPAddress"], endpoint["GlobalIPv6Address"])
            networks[name] = " ".join(filter(None, addresses))
    ports = []
    for target, bindings in ports_of(details).items():
        ports += [f"{binding['HostPort']}->{target}" for binding in bindings]
    listens = []
    for target, bindings in (host_config["PortBindings"] or {}).items():
        for binding in bindings or ():
            is_fixed_tcp = target.endswith("/tcp") and binding["HostPort"].lstrip("0").isdecimal()
            if is_fixed_tcp:
                listens.append(f"{_probed_host(binding['HostIp'])}:{binding['HostPort']}")
    return Container(
        id=details["Id"],
        name=details["Name"].lstrip("/"),
        task_id=labels.get(TASK_LABEL, ""),
        service_id=labels.get(SERVICE_ID_LABEL, ""),
        started_at=details["State"]["StartedAt"],
        is_healthy=(details["State"].get("Health") or {}).get("Status", "healthy") == "healthy",
        is_temporary=host_config["AutoRemove"],
        networks=networks,
        ports=tuple(ports),
        listens=tuple(listens),
        volumes=tuple(
            mount.get("Name") or mount["Source"] for mount in mounts if mount not in sockets
        ),
        named_volumes=tuple(
            mount["Source"]
            for mount in host_config.get("Mounts") or ()
            if mount.get("Type") == "volume" and mount.get("Source")
        ),
        has_socket=bool(sockets),
        # Avoid /var/run: it is an absolute symlink, which would resolve outside dockerd's root.
        netns=sandbox_of(details).replace("/var/run/", "/run/", 1),
        netns_owner=owner if mode == "container" else "",
    )


def _probed_host(address: str) -> str:
    if address in {"", "0.0.0.0", "::"}:  # a wildcard address
        return ""
    return f"[{address}]" if ":" in address else address
