"""Stops the containers that a project has under Compose, and brings them back or removes them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from graphlib import TopologicalSorter
from typing import Final, TypeVar

import click

from swarm.docker.convert import Json
from swarm.errors import NotFoundError, SwarmError
from swarm.ssh.session import SshError
from swarmctl.cli.api import CALL_TIMEOUT, Api, path
from swarmctl.cli.at_once import AtOnce
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.compose_containers import ComposeContainer
from swarmctl.deploy.move import Move
from swarmctl.deploy.move_record import MoveRecord
from swarmctl.text import printable

RELEASE_SECONDS: Final = 30.0
"""How long the removed services may take to give up their networks and ports."""

HEALTH_SECONDS: Final = 300.0
"""How long a container that starts again may take to become healthy, if others depend on that."""

T = TypeVar("T")


class OldContainers:
    """The containers and networks of a move. Every method may be repeated."""

    def __init__(self, api: Api, move: Move, record: MoveRecord) -> None:
        self._api = api
        self._move = move
        self._record = record
        self._stopping: list[ComposeContainer] = []

    def stop(self) -> None:
        """Stop the containers, keep a reboot from starting them, and remove their networks."""
        for group in reversed(list(self._in_order())):
            self._stopping = [container for container in group if container.is_running]
            for container in self._stopping:
                _say(container, "stopping")
            self._finish_stops()
        for container in self._move.containers:
            if container.restart_policy:
                self._set_restart_policy(container, {"Name": "no"})
        for name, network in self._move.networks.items():
            for container in self._move.containers:
                if name in container.endpoints:  # Podman keeps the network of a stopped container.
                    target = path("networks", network["Id"], "disconnect")
                    self._api.post(target, {"Container": container.id})
            self._api.call("DELETE", path("networks", network["Id"]))

    def restore(self) -> list[str]:
        """Undo :meth:`stop`, as far as it has come. Return a line for everything that fails."""
        problems: list[str] = []
        with noting(problems, "a container is still stopping"):
            self._finish_stops()  # A stop that is under way would end the container later.
        for name in self._record.networks:
            with noting(problems, f"network {name}"):
                retry(partial(self._restore_network, name))
        for group in self._in_order():
            for container in group:
                with noting(problems, f"container {container.name}"):
                    self._restore_container(container)
            for container in filter(self._is_awaited, group):
                with noting(problems, f"container {container.name}"):
                    self._wait_until_healthy(container)
        for container in self._move.containers:
            if container.id in self._record.running:
                with noting(problems, f"container {container.name}"):
                    if not self._inspect(container).is_running:
                        problems.append(f"container {container.name} does not run")
        return problems

    def remove(self) -> None:
        """Remove the containers that services have replaced, but none of their volumes."""
        for container in self._move.replaced:
            with contextlib.suppress(NotFoundError):
                self._api.call("DELETE", path("containers", container.id))
            _say(container, "removed")

    def _in_order(self) -> Iterator[list[ComposeContainer]]:
        """Yield groups of containers, each after those that it depends on."""
        services = self._move.project.services
        graph = {key: service.get("depends_on", ()) for key, service in services.items()}
        order = TopologicalSorter({item.service: () for item in self._move.containers} | graph)
        order.prepare()
        while keys := order.get_ready():
            yield [container for container in self._move.containers if container.service in keys]
            order.done(*keys)

    def _finish_stops(self) -> None:
        with AtOnce() as calls:
            stops = [calls.add(self._stop, container) for container in self._stopping]
        for stop in stops:
            stop.result()
        self._stopping = []

    def _stop(self, container: ComposeContainer) -> None:
        timeout = container.stop_seconds + CALL_TIMEOUT
        self._api.post(path("containers", container.id, "stop"), timeout=timeout)

    def _set_restart_policy(self, container: ComposeContainer, policy: Json) -> None:
        target = path("containers", container.id, "update")
        with contextlib.suppress(NotFoundError):  # Podman before 5.1 lacks this request.
            self._api.post(target, {"RestartPolicy": policy})

    def _restore_network(self, name: str) -> None:
        networks = self._api.get("/networks")
        if any(network["Name"] == name and network["Scope"] == "local" for network in networks):
            return
        request = self._record.networks[name]
        try:
            self._api.post("/networks/create", request)
        except SwarmError:
            if self._move.has_fixed_subnets(name):
                raise
            # The engine may have given the subnet to another network, such as docker_gwbridge.
            pools = {**request["IPAM"], "Config": []}
            self._api.post("/networks/create", {**request, "IPAM": pools})

    def _restore_container(self, container: ComposeContainer) -> None:
        present = self._inspect(container)
        for name, endpoints in self._record.endpoints.items():
            if container.id in endpoints and name not in present.endpoints:
                request = {"Container": container.id, "EndpointConfig": endpoints[container.id]}
                self._api.post(path("networks", name, "connect"), request)
        policy = self._record.restart_policies[container.id]
        if policy and policy != present.restart_policy:
            self._set_restart_policy(container, policy)
        if container.id in self._record.running and not present.is_running:
            retry(partial(self._api.post, path("containers", container.id, "start")))
            _say(container, "started")

    def _is_awaited(self, container: ComposeContainer) -> bool:
        """Return whether Compose would start another container only once this one is healthy."""
        for service in self._move.project.services.values():
            dependency = service.get("depends_on", {}).get(container.service, {})
            if dependency.get("condition") == "service_healthy":
                return True
        return False

    def _wait_until_healthy(self, container: ComposeContainer) -> None:
        deadline = time.monotonic() + HEALTH_SECONDS
        while self._inspect(container).is_starting and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)

    def _inspect(self, container: ComposeContainer) -> ComposeContainer:
        return ComposeContainer(self._api.get(path("containers", container.id, "json")))


def inspect_all(api: Api, names: Sequence[str]) -> list[ComposeContainer]:
    """Return those of the named containers that still exist."""
    with AtOnce() as calls:
        answers = [calls.add(api.get, path("containers", name, "json")) for name in names]
    containers = []
    for answer in answers:
        with contextlib.suppress(NotFoundError):
            containers.append(ComposeContainer(answer.result()))
    return containers


def retry(call: Callable[[], T]) -> T:
    """Repeat a call that fails, as while removed services still have a network or a port."""
    deadline = time.monotonic() + RELEASE_SECONDS
    while True:
        try:
            return call()
        except SwarmError as error:
            if isinstance(error, NotFoundError | SshError) or time.monotonic() >= deadline:
                raise
            time.sleep(POLL_INTERVAL)


@contextlib.contextmanager
def noting(problems: list[str], subject: str) -> Iterator[None]:
    """Add an error in the block to ``problems``, so that the remaining steps are still tried."""
    try:
        yield
    except (SwarmError, OSError) as error:
        problems.append(f"{subject}: {error}")


def _say(container: ComposeContainer, text: str) -> None:
    click.echo(printable(f"container {container.name}: {text}"), err=True)
