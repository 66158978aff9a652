"""Plans a project's move from plain Compose to the swarm.

The stack is translated for the cluster as it will be once Compose's containers have stopped, so
the translation has no special case for a move. :mod:`swarmctl.cli.deploy.move` carries it out.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit.specs_pb2 import MOUNT_TYPE_BIND, ServiceSpec
from swarm.contract import PROJECT_LABEL, STICKY_LABEL
from swarm.docker.convert import Json
from swarm.docker.replica_volumes import ADOPTED_LABEL, replica_volume
from swarm.settings.local_data import is_data
from swarmctl.deploy import lifecycle
from swarmctl.deploy.compose_containers import ComposeContainer
from swarmctl.deploy.data import has_adopted_volumes, local_data, may_leave_data
from swarmctl.deploy.files import new_files
from swarmctl.deploy.model import ClusterState, Project, Report, Stack, StackService
from swarmctl.deploy.move_record import MoveRecord, read_record
from swarmctl.deploy.placement import is_available
from swarmctl.deploy.specs import is_global, is_job, labels_of, mounts_of
from swarmctl.text import listed

_NETWORK_SETTINGS: Final = ("Name", "Driver", "Options", "Labels", "IPAM", "Internal", "Attachable")


class Link(NamedTuple):
    """A volume that a replica adopts, with the container that has it now, and its target there."""

    volume: str
    container: ComposeContainer
    target: str


class Move:
    """The move of a project's containers on this node.

    Args:
        project: the project, with its directory on the server.
        cluster: the cluster as it is.
        containers: all containers that Compose has for the project on this node.
        networks: the engine's descriptions of the local networks that the project's file names.

    Attributes:
        replaced: the containers of the services that are deployed. The others stay, stopped.
        networks: the networks that Compose has created, by name. They make way for the swarm's.
        links: the volumes that replicas adopt, by the names of their links.
    """

    def __init__(
        self,
        project: Project,
        cluster: ClusterState,
        containers: Sequence[ComposeContainer],
        networks: Sequence[Json],
    ) -> None:
        self.project = project
        self.cluster = cluster
        self.containers = sorted(containers, key=lambda container: container.name)
        self.replaced = [
            container
            for container in self.containers
            if container.service in project.services and not container.is_one_off
        ]
        self.networks = {
            network["Name"]: network
            for network in networks
            if (network.get("Labels") or {}).get(PROJECT_LABEL) == project.name
        }
        self._earlier = read_record(project.name, cluster, [item.id for item in containers])
        self.links = dict(self._links())

    @property
    def is_needed(self) -> bool:
        """Whether there is anything to stop or remove."""
        return bool(self.replaced or self.networks)

    @property
    def is_whole(self) -> bool:
        """Whether the swarm has no services of the project, except those of an unfinished move."""
        deployed = self.cluster.stack_services(self.project.name)
        return deployed.keys() <= set(self._earlier.created.get("services", ()))

    @property
    def former_homes(self) -> set[str]:
        """The services that have homes from a time before Compose had their data."""
        names = {self.project.service_name(container.service) for container in self.replaced}
        return names & self.cluster.homes.keys() - self.cluster.services.keys()

    def after_stop(self) -> ClusterState:
        """Return the cluster with the containers stopped, their networks gone, and the links."""
        cluster = self.cluster
        if not self.is_needed:
            return cluster
        names = {container.name for container in self.containers}
        ports = {port for container in self.containers for port in container.ports}
        inventories = dict(cluster.inventories)
        if here := inventories.get(cluster.node_id):
            listeners = [item for item in here.listeners if (item.protocol, item.port) not in ports]
            volumes = [
                replace(volume, writers=tuple(name for name in volume.writers if name not in names))
                for volume in here.volumes
            ]
            here = replace(here, listeners=tuple(listeners), volumes=tuple(volumes))
            inventories[cluster.node_id] = here
        links = {
            name: self.project.labels_of({}) | {ADOPTED_LABEL: link.volume}
            for name, link in self.links.items()
        }
        containers = [
            item._replace(is_running=False) if item.name in names else item
            for item in cluster.containers
        ]
        former = self.former_homes
        return replace(
            cluster,
            containers=containers,
            local_networks=[name for name in cluster.local_networks if name not in self.networks],
            volumes={**cluster.volumes, **links},
            inventories=inventories,
            homes={name: nodes for name, nodes in cluster.homes.items() if name not in former},
            home_slots={name: it for name, it in cluster.home_slots.items() if name not in former},
        )

    def check(self, stack: Stack, real_path: Callable[[str], str]) -> None:
        """Add to the stack's report why the move would do harm.

        ``real_path`` normalises a path on the server, so that two spellings are equal.
        """
        self._check_other_nodes(stack.report)
        if not (self.is_needed or self.is_whole):
            return  # Containers beside a deployed project are checked like any others.
        if not self._check_directory(stack.report, real_path):
            return
        self._check_bystanders(stack.report)
        self._check_links(stack.report)
        for service in stack.services.values():
            containers = [item for item in self.replaced if item.service == service.key]
            if containers:
                report = stack.report.about(f"service {service.key}")
                self._check_deployed(service, containers, report)
                self._check_node(service, report)
                for container in containers:
                    _check_storage(service, container, report, real_path)

    def describe(self) -> list[str]:
        """Return the lines of the plan about Compose's containers."""
        lines = []
        for container in self.containers:
            if container not in self.replaced:
                lines.append(f"keep     container {container.name}: it stays stopped")
                continue
            targets = [link.target for link in self.links.values() if link.container is container]
            adopted = f", with its anonymous volumes at {', '.join(targets)}" if targets else ""
            service = self.project.service_name(container.service)
            lines.append(f"replace  container {container.name} by {service}{adopted}")
        return lines + [f"replace  local network {name}" for name in sorted(self.networks)]

    def record(self, stack: Stack) -> MoveRecord:
        """Return the record of this move, which includes that of an unfinished one."""
        record = read_record(stack.name, self.cluster, [item.id for item in self.containers])
        for name, network in self.networks.items():
            record.networks[name] = _network_request(network)
        for container in self.containers:
            record.restart_policies.setdefault(container.id, container.restart_policy)
            if container.is_running and container.id not in record.running:
                record.running.append(container.id)
            for name in container.endpoints.keys() & record.networks.keys():
                settings = container.endpoints[name] | self._mac_address(container, name)
                record.endpoints.setdefault(name, {})[container.id] = settings
        record.add_created("services", stack.services.keys() - self.cluster.services.keys())
        record.add_created("networks", stack.networks.keys() - self.cluster.networks.keys())
        record.add_created("volumes", self.links.keys() - self.cluster.volumes.keys())
        for file in new_files(stack, self.cluster):
            record.add_created(f"{file.kind}s", [file.name])
        return record

    def has_fixed_subnets(self, network: str) -> bool:
        definitions = self.project.config.get("networks", {}).values()
        return any(it["name"] == network and it.get("ipam", {}).get("config") for it in definitions)

    def _mac_address(self, container: ComposeContainer, network: str) -> Json:
        """Return the setting for an address that the file chooses. Engines do not reveal that."""
        service = self.project.services.get(container.service, {})
        settings = [service, *filter(None, service.get("networks", {}).values())]
        chosen = {entry.get("mac_address", "").lower() for entry in settings} - {""}
        actual = container.inspected["NetworkSettings"]["Networks"][network].get("MacAddress")
        return {"MacAddress": actual} if actual in chosen else {}

    def _links(self) -> Iterator[tuple[str, Link]]:
        for key in sorted({container.service for container in self.replaced}):
            service = self.project.services[key]
            spec = ServiceSpec()
            lifecycle.set_mode(spec, self.project, key)
            labels_of(spec).update(service.get("deploy", {}).get("labels", {}))
            keeps_all = not (is_job(spec) or may_leave_data(spec))
            for slot, container in self._slots(key, spec).items():
                volumes = container.inherited_volumes(service, with_unlisted=keeps_all)
                for target, volume in sorted(volumes.items()):
                    name = replica_volume(self.project.service_name(key), target, slot)
                    if name != volume:
                        yield name, Link(volume, container, target)

    def _slots(self, key: str, spec: ServiceSpec) -> Mapping[int | str, ComposeContainer]:
        """Give each container of a service a slot: its own number, if all of those will run."""
        own = [container for container in self.replaced if container.service == key]
        # While Compose replaces a container, two have the same number.
        by_number = {item.number: item for item in sorted(own, key=lambda item: item.is_running)}
        numbers = sorted(by_number)[: 1 if is_global(spec) else None]
        has_gaps = numbers[-1] > lifecycle.replicas_of(self.project.services[key])
        slots: dict[int | str, ComposeContainer] = {}
        for rank, number in enumerate(numbers, start=1):
            slot = rank if has_gaps else number
            # A job's slots begin at 0. In a volume's name, the node stands for that or no slot.
            slot = 0 if is_global(spec) else slot - is_job(spec)
            slots[slot or self.cluster.node_id] = by_number[number]
        return slots

    def _check_other_nodes(self, report: Report) -> None:
        """Refuse to start services that Compose has only elsewhere, where their data would stay."""
        project, cluster = self.project, self.cluster
        new = {key for key in project.services if project.service_name(key) not in cluster.services}
        new -= {container.service for container in self.replaced}
        for node_id, inventory in cluster.inventories.items():
            keys = new.intersection(inventory.compose_services)
            if keys and node_id != cluster.node_id:
                host = cluster.hostname(node_id)
                report.refuse(
                    f"Compose has containers of {project.name} on {host} ({listed(keys)}): deploy"
                    f" on that node, after 'swarm node promote {host}' if it is a worker. If they"
                    " belong to another project, choose another name with -p"
                )

    def _check_directory(self, report: Report, real_path: Callable[[str], str]) -> bool:
        """Refuse containers that may be another project's, and return whether there are none."""
        own = real_path(self.project.directory) if self.project.directory else ""
        # Containers that Compose had no reason to replace keep an earlier directory.
        directories = {item.directory for item in self.replaced or self.containers} - {""}
        if not directories or own in map(real_path, directories):
            return True
        other = min(directories)
        report.refuse(
            f"Compose has a project {self.project.name} from the directory {other}: if it is this"
            f" one, add '--server-directory {shlex.quote(other)}'; otherwise, choose another name"
            " with -p"
        )
        return False

    def _check_bystanders(self, report: Report) -> None:
        """Refuse to stop or disconnect a running container that no service replaces."""
        for container in self.containers:
            if container.is_running and container not in self.replaced:
                problem = f"its service {container.service} is not deployed: add its --profile"
                if container.is_one_off:
                    problem = "it is from 'docker compose run': let it finish"
                report.refuse(
                    f"container {container.name} is running, and {problem}, or run"
                    f" 'docker stop {container.name}' on the manager"
                )
        own = {container.id for container in self.containers}
        for name, network in self.networks.items():
            for key, endpoint in (network.get("Containers") or {}).items():
                if key not in own:
                    report.refuse(
                        f"container {endpoint['Name']} uses the network {name}, which an overlay"
                        f" network replaces: run 'docker network disconnect {name}"
                        f" {endpoint['Name']}' on the manager"
                    )

    def _check_links(self, report: Report) -> None:
        for name, link in self.links.items():
            labels = self.cluster.volumes.get(name)
            if labels is not None and labels.get(ADOPTED_LABEL) != link.volume:
                report.refuse(
                    f"{link.target} has data in container {link.container.name}, and other data"
                    f" from an earlier deployment in the volume {name}: on the manager, remove the"
                    " one that you do not need"
                )

    def _check_deployed(
        self, service: StackService, containers: Sequence[ComposeContainer], report: Report
    ) -> None:
        """Refuse to choose between a deployed service and its containers under Compose."""
        is_resumed = service.name in self._earlier.created.get("services", ())
        if service.name in self.cluster.services and not is_resumed:
            names = " ".join(container.name for container in containers)
            report.refuse(
                f"it is deployed, and also has containers under Compose: run 'docker rm -f {names}'"
                f" on the manager, or 'swarm service rm {service.name}' to move those instead"
            )

    def _check_node(self, service: StackService, report: Report) -> None:
        """Refuse a service that cannot start where Compose has its data."""
        spec = service.spec
        cluster = self.after_stop()
        has_data = local_data(spec) or has_adopted_volumes(spec, cluster)
        if not has_data or may_leave_data(spec) or service.name in cluster.services:
            return
        here = cluster.hostname(cluster.node_id)
        problem = ""
        if cluster.node_id not in cluster.allowed_nodes(spec):
            problem = "which its constraints exclude: change them"
        elif not is_available(cluster.nodes[cluster.node_id]):
            problem = f"which takes no tasks: run 'swarm node update --availability active {here}'"
        elif 0 < spec.task.placement.max_replicas < spec.replicated.replicas:
            problem = "which may not run all replicas: raise max_replicas_per_node"
        if problem:
            report.refuse(
                f"Compose has its data on {here}, {problem}. If it does not need that data, set"
                f' {STICKY_LABEL}: "false" in deploy.labels'
            )


def _network_request(network: Json) -> Json:
    """Return the request that creates an inspected network again."""
    request: Json = {
        key: network[key] for key in (*_NETWORK_SETTINGS, "EnableIPv6") if key in network
    }
    # Podman reports EnableIPv4 as false for every network.
    subnets = [pool.get("Subnet", "") for pool in network.get("IPAM", {}).get("Config") or ()]
    if subnets and all(":" in subnet for subnet in subnets):
        request["EnableIPv4"] = False
    return request


def _check_storage(
    service: StackService,
    container: ComposeContainer,
    report: Report,
    real_path: Callable[[str], str],
) -> None:
    """Refuse to mount something else in the place of a container's data."""
    for mount in filter(is_data, mounts_of(service.spec)):
        old = container.storage.get(mount.target)
        if old is None or not old.is_writable:
            continue
        if mount.type == MOUNT_TYPE_BIND:
            is_same = not old.is_volume and real_path(old.source) == real_path(mount.source)
        else:
            is_same = old.is_volume and (old.source == mount.source or "{{" in mount.source)
        if not is_same:
            report.refuse(
                f"container {container.name} has its data at {mount.target} in {old.source}, but"
                f" the service would get {mount.source}: move the project with the file and the"
                " variables that started it, and change them afterwards"
            )
