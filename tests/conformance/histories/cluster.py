"""A swarm of a manager and a worker, on which many histories run at once."""

from __future__ import annotations

import contextlib
import itertools
import json
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, run
from urllib.parse import quote

from support.docker.mixed import engine_lab

from conformance import swarms
from conformance.api import REQUEST_TIMEOUT, get
from conformance.histories.commands import INTERNAL_NETWORK, NETWORK, image_name
from conformance.histories.exits import Exits
from conformance.histories.model import Image, Task

POLL_INTERVAL = 2
PORTS = range(10000, 30000)


@dataclass(frozen=True, kw_only=True)
class Status:
    """What the API says about a service. ``Observation`` describes the fields."""

    time: float
    version: int
    replicas: int | None
    state: str
    message: str
    tasks: list[Task]


class Cluster:
    """The operations on a swarm that histories share. Several threads may use them.

    Attributes:
        api: the path of the manager's socket.
        folder: a temporary directory that containers can mount.
        exits: when the tasks' containers have ended.
        is_interrupted: whether the run is ending.
    """

    def __init__(self, hosts: swarms.Hosts, folder: Path) -> None:
        self.api = hosts.lab.argv(hosts.names[0], ())[1]["DOCKER_HOST"].removeprefix("unix://")
        self.folder = folder
        self.is_interrupted = False
        self._engines = list(hosts.engines.values())
        self.exits = Exits([str(engine.socket) for engine in self._engines])
        self._ports = itertools.cycle(PORTS)
        self._roles = {node["ID"]: node["Spec"]["Role"] for node in get(self.api, "nodes")}
        self._lock = threading.Lock()
        self._polled_at = 0.0
        self._statuses: dict[str, Status] = {}

    def interrupt(self) -> None:
        """Make all histories end at their next poll."""
        self.is_interrupted = True

    def allocate_port(self) -> int:
        """Return a port to publish, which no other run has, not even one of the same history."""
        return next(self._ports)

    def docker(self, *words: str) -> None:
        command = ["docker", "--host", f"unix://{self.api}", *words]
        run(command, stdout=PIPE, check=True, timeout=REQUEST_TIMEOUT)

    def add_image(self, name: str, *, manager_only: bool = False) -> None:
        for engine in self._engines[:1] if manager_only else self._engines:
            engine.docker("tag", "busybox", name, timeout=REQUEST_TIMEOUT)

    def set_worker(self, availability: str) -> None:
        (worker,) = (node for node, role in self._roles.items() if role == "worker")
        self.docker("node", "update", "--availability", availability, worker)

    def containers(self, service: str) -> list[int]:
        """Return the versions of a service's running containers."""
        filters = json.dumps({"label": [f"com.docker.swarm.service.name={service}"]})
        versions = []
        for engine in self._engines:
            containers = get(str(engine.socket), f"containers/json?filters={quote(filters)}")
            versions += [int(container["Labels"]["version"]) for container in containers]
        return sorted(versions)

    def next_status(self, service: str) -> Status:
        """Wait for the next poll, which all histories share, and return a service's status."""
        asked_at = time.monotonic()
        time.sleep(POLL_INTERVAL)
        if self.is_interrupted:
            raise InterruptedError("the run is ending")
        with self._lock:
            if self._polled_at < asked_at:
                self._poll()
            return self._statuses[service]

    def _poll(self) -> None:
        now = time.monotonic()
        services = get(self.api, "services")
        tasks = sorted(get(self.api, "tasks"), key=lambda task: task["CreatedAt"])
        self._polled_at = now
        self._statuses.clear()  # a service that has vanished must not keep its last status
        for service in services:
            spec, update = service["Spec"], service.get("UpdateStatus") or {}
            self._statuses[spec["Name"]] = Status(
                time=now,
                version=_version(spec["TaskTemplate"]),
                replicas=spec["Mode"].get("Replicated", {}).get("Replicas"),
                state=update.get("State", ""),
                message=update.get("Message", ""),
                tasks=[self._task(task) for task in tasks if task["ServiceID"] == service["ID"]],
            )

    def _task(self, task: dict) -> Task:
        node = self._roles.get(task.get("NodeID"), "")
        return Task(
            id=task["ID"],
            slot=str(task.get("Slot") or node),
            node=node,
            version=_version(task["Spec"]),
            state=task["Status"]["State"],
            desired=task["DesiredState"],
            error=task["Status"].get("Err", ""),
        )


@contextlib.contextmanager
def start_clusters() -> Iterator[tuple[Cluster, Cluster]]:
    """Provide a swarm of ours and a Docker swarm, in one lab."""
    with tempfile.TemporaryDirectory() as folder, engine_lab("hist") as lab:
        lab.build(["m1", "w1"])
        with (
            swarms.hosts_in(lab, ["m1", "w1"], docker=False) as ours,
            swarms.hosts_in(lab, ["d1", "d2"], docker=True) as docker,
        ):
            our_swarm = _prepare(ours, Path(folder, "ours"))
            docker_swarm = _prepare(docker, Path(folder, "docker"))
            with our_swarm.exits.follow(), docker_swarm.exits.follow():
                yield our_swarm, docker_swarm


def form(hosts: swarms.Hosts, folder: Path) -> Cluster:
    """Form a swarm of two hosts."""
    (folder / "work").mkdir(parents=True)
    hosts.roles = ("MANAGER", "WORKER1")
    hosts.form("MANAGER", folder)
    cluster = Cluster(hosts, folder)
    # A busy machine must not make a node look dead.
    cluster.docker("swarm", "update", "--dispatcher-heartbeat=1m")
    return cluster


def _prepare(hosts: swarms.Hosts, folder: Path) -> Cluster:
    """Form a swarm, with the images and networks that histories use."""
    cluster = form(hosts, folder)
    cluster.add_image(image_name(Image.EVERYWHERE))
    cluster.add_image(image_name(Image.MANAGER_ONLY), manager_only=True)
    cluster.docker("network", "create", "--driver=overlay", NETWORK)
    cluster.docker("network", "create", "--driver=overlay", "--internal", INTERNAL_NETWORK)
    # Docker removes a network from a node with its last task, which can fail one that starts.
    anchor = (
        "service create --quiet --no-resolve-image --name anchor --mode global"
        f" --network {NETWORK} --network {INTERNAL_NETWORK} --endpoint-mode dnsrr"
        f" --container-label version=0 --stop-signal KILL {image_name(Image.EVERYWHERE)}"
    )
    cluster.docker(*anchor.split(), "httpd", "-f")
    return cluster


def _version(task_spec: dict) -> int:
    return int(task_spec["ContainerSpec"]["Labels"]["version"])
