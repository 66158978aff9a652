"""What a manager reports and what the engines contain, read through Docker's API."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from endurance.testbed import HOSTS, SURVIVOR, Testbed

Json = dict[str, Any]


@dataclass(frozen=True)
class Outage:
    """A host whose engine is away for long. If ``whole``, the host itself cannot be reached.

    ``containers`` are those that ran before the outage.
    """

    host: str
    whole: bool
    containers: tuple[Container, ...] = ()


@dataclass(frozen=True)
class Container:
    """A container of an engine.

    Attributes:
        task: the id of its task; empty if it is a standalone container.
        addresses: by the name of the network.
        process: the ``/proc`` directory of its first process; None if it does not run.
    """

    host: str
    id: str
    name: str
    hostname: str
    task: str
    status: str
    started: str
    environment: list[str]
    addresses: dict[str, str]
    process: Path | None

    def __str__(self) -> str:
        return f"{self.name} on {self.host}"

    @classmethod
    def read(cls, bed: Testbed, host: str, identifier: str) -> Container:
        found = bed.ask_engine(host, f"/containers/{identifier}/json")
        state, config = found["State"], found["Config"]
        process = bed.engines[host].proc / str(state["Pid"])
        networks = found["NetworkSettings"]["Networks"] or {}
        return cls(
            host=host,
            id=identifier,
            name=found["Name"].removeprefix("/"),
            hostname=config["Hostname"],
            task=(config["Labels"] or {}).get("com.docker.swarm.task.id", ""),
            status=f"{state['Status']} {state['Error']}".strip(),
            started=state["StartedAt"],
            environment=config["Env"] or [],
            # A network has a suffix in the engine if its name was taken there.
            # Docker also lists one whose connection has failed, without an address.
            addresses={
                name.partition(".")[0]: each["IPAddress"]
                for name, each in networks.items()
                if each["IPAddress"] or state["Status"] != "running"
            },
            process=process if state["Status"] == "running" else None,
        )


@dataclass(frozen=True)
class Task:
    """A task of a service.

    ``slot`` is the host for a global service, and ``service`` an id if that was removed.
    """

    id: str
    service: str
    slot: int | str
    host: str
    state: str
    desired: str
    error: str
    addresses: dict[str, str]

    def __str__(self) -> str:
        return f"{self.service}.{self.slot}.{self.id} on {self.host or 'no node'}"


class Snapshot:
    """The objects by name, and all tasks and containers.

    Behind an engine's outage, it has only the containers of tasks whose processes still exist.

    It is not read at one instant, so it may contradict itself while the cluster changes.

    Raises:
        OSError, HTTPException: a manager or an engine does not answer.
    """

    def __init__(self, bed: Testbed, outage: Outage | None = None) -> None:
        self.outage = outage
        self.hosts = [host for host in HOSTS if not outage or host != outage.host]
        """Those that are expected to work."""
        self.manager = SURVIVOR if SURVIVOR in self.hosts else _find_manager(bed, self.hosts)

        def ask(path: str) -> Any:
            return bed.ask_daemon(self.manager, path)

        self.swarm: Json = ask("/swarm")
        self.nodes = {each["Description"]["Hostname"]: each for each in ask("/nodes")}
        services = _by_name(ask("/services"))
        self.services = {name: each for name, each in services.items() if "JobStatus" not in each}
        self.jobs = {name: each for name, each in services.items() if "JobStatus" in each}
        """Jobs by name. Their short-lived tasks are left out of ``tasks`` and ``containers``."""
        job_ids = {each["ID"] for each in self.jobs.values()}
        self.secrets = _by_name(ask("/secrets"))
        self.configs = _by_name(ask("/configs"))
        self.networks = {
            each["Name"]: each for each in ask("/networks") if each["Driver"] == "overlay"
        }
        names = {each["ID"]: name for name, each in (self.nodes | services).items()}
        tasks = [_task(task, names) for task in ask("/tasks")]
        self.tasks = [task for task in tasks if task.service not in self.jobs]
        self.job_tasks = [task for task in tasks if task.service in self.jobs]
        self.containers = [
            Container.read(bed, host, each["Id"])
            for host in self.hosts
            for each in bed.ask_engine(host, "/containers/json?all=1")
            if (each["Labels"] or {}).get("com.docker.swarm.service.id") not in job_ids
        ]
        if outage and not outage.whole:
            self.containers += [
                container
                for container in outage.containers
                if container.host == outage.host and container.task and container.process.exists()
            ]

    @property
    def managers(self) -> list[str]:
        return [host for host in HOSTS if self.nodes[host]["Spec"]["Role"] == "manager"]

    @property
    def leader(self) -> str | None:
        statuses = {host: self.nodes[host].get("ManagerStatus") or {} for host in HOSTS}
        return next((host for host in HOSTS if statuses[host].get("Leader")), None)

    @property
    def active(self) -> list[str]:
        """The hosts that can run tasks."""
        return [host for host in self.hosts if self.nodes[host]["Spec"]["Availability"] == "active"]

    @property
    def sticky(self) -> set[str]:
        labels = {name: each["Spec"]["Labels"] for name, each in self.services.items()}
        return {name for name in labels if labels[name].get("overswarm.sticky") == "true"}

    def can_move(self, task: Task) -> bool:
        """Return whether another host could take over a task."""
        return isinstance(task.slot, int) and task.service not in self.sticky

    def running(self, service: str = "") -> list[Task]:
        """Return the tasks that are shown as running.

        As in Docker, those on a Down node keep their last state.
        """
        return [
            task
            for task in self.tasks
            if task.state == "running"
            and service in ("", task.service)
            and self.nodes[task.host]["Status"]["State"] != "down"
        ]

    def running_containers(self) -> list[Container]:
        return [each for each in self.containers if each.process]

    def backends(self, service: str) -> list[Container]:
        tasks = {task.id for task in self.running(service)}
        return [each for each in self.running_containers() if each.task in tasks]

    def container(self, name: str) -> Container | None:
        return next((each for each in self.containers if each.name == name), None)

    def virtual_addresses(self, service: str) -> dict[str, str]:
        """Return a service's addresses by the name of the network."""
        names = {network["Id"]: name for name, network in self.networks.items()}
        return {
            names.get(each["NetworkID"], each["NetworkID"]): each["Addr"].partition("/")[0]
            for each in self.services[service]["Endpoint"].get("VirtualIPs") or ()
        }


def environment_of(spec: Json) -> list[str]:
    """Return the variables in the spec of a service."""
    return spec["TaskTemplate"]["ContainerSpec"].get("Env") or []


def release_of(service: Json) -> str:
    """Return the tag of a service's image."""
    image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    return image.partition("@")[0].rpartition(":")[2]


def _find_manager(bed: Testbed, hosts: Iterable[str]) -> str:
    for host in hosts:
        if bed.ask_daemon(host, "/info?swarm=1")["Swarm"]["ControlAvailable"]:
            return host
    raise OSError("no host says that it is a manager")


def _by_name(objects: Iterable[Json]) -> dict[str, Json]:
    return {each["Spec"]["Name"]: each for each in objects}


def _task(task: Json, names: dict[str, str]) -> Task:
    host = names.get(task.get("NodeID", ""), "")
    return Task(
        id=task["ID"],
        service=names.get(task["ServiceID"], task["ServiceID"]),
        slot=task.get("Slot") or host,
        host=host,
        state=task["Status"]["State"],
        desired=task["DesiredState"],
        error=task["Status"].get("Err", ""),
        addresses={
            each["Network"]["Spec"]["Name"]: each["Addresses"][0].partition("/")[0]
            for each in task.get("NetworksAttachments") or ()
            if each.get("Addresses")
        },
    )
