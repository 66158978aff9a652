"""Removes a locked project, or some of its services, and waits until all of that is gone."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection
from typing import Final

import click

from swarm.api.docker.swarmkit.control_pb2 import ListServicesRequest
from swarm.docker.convert import Json
from swarm.errors import ConflictError, InvalidArgumentError, NotFoundError, PreconditionError
from swarm.settings.policy import STACK_LABEL
from swarmctl.cli.api import path
from swarmctl.cli.compose.deployed import DeployedProject
from swarmctl.cli.compose.stopping import Stopper, may_run
from swarmctl.cli.compose.volumes import Volumes
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.dependencies import with_dependents
from swarmctl.deploy.project_volumes import VolumeChoice
from swarmctl.text import printable

NETWORK_SECONDS: Final = 10.0
"""How long a network that is in use is awaited. Its last containers may be just leaving it."""

_IN_USE: Final = (ConflictError, InvalidArgumentError, PreconditionError)


class Removal:
    """The removal of the services ``names`` and their dependents, or of the whole project."""

    def __init__(self, project: DeployedProject, names: Collection[str]) -> None:
        self._project = project
        self._api = project.api
        self._is_whole = not names
        selected = with_dependents(project.graph, project.select(names), only_restart=False)
        self._names = selected & project.services.keys()
        self._volumes: Volumes | None = None
        self._has_found = False

    def list_volumes(self) -> bool:
        """Add the volumes to the removal, and print them. Return whether any will be removed."""
        project = self._project
        services = project.client.control.ListServices(ListServicesRequest()).services
        specs = [service.spec for service in services]
        choice = VolumeChoice(
            project=project.name,
            removed=[spec for spec in specs if spec.annotations.name in self._names],
            others=[spec for spec in specs if spec.annotations.name not in self._names],
            file=project.file,
            is_whole=self._is_whole,
        )
        self._volumes = Volumes(project, choice)
        self._has_found = self._volumes.print()
        return self._has_found

    def carry_out(self, timeout: float) -> None:
        """Remove everything that can be. Raises PreconditionError, which names what remains."""
        project = self._project
        deadline = time.monotonic() + (timeout or math.inf)
        ids = self._service_ids()
        self._has_found |= bool(ids)
        stopper = Stopper(project.client, ids, project.graph, self._remove_service, "removed")
        remaining = stopper.run(timeout)
        if self._is_whole:
            for kind in ("secret", "config", "network"):
                self._remove_all(kind)
        if self._volumes is not None:
            remaining += self._volumes.remove(deadline)
        if remaining:
            raise PreconditionError("\n".join([f"parts of {project.name} remain:", *remaining]))
        if not self._has_found:
            print_warning(f"project {project.name} has nothing to remove")

    def _service_ids(self) -> dict[str, set[str]]:
        """Return the IDs of the services, and of those that were removed but may still run."""
        ids = {name: {self._project.services[name]["ID"]} for name in self._names}
        if not self._is_whole:
            return ids
        existing = {service["ID"] for service in self._api.get(path("services"))}
        for task in filter(may_run, self._project.client.tasks()):
            service = task.service_annotations
            is_own = service.labels.get(STACK_LABEL) == self._project.name
            if is_own and task.service_id not in existing:
                ids.setdefault(service.name, set()).add(task.service_id)
        return ids

    def _remove_service(self, service_id: str) -> None:
        self._project.lock.check()
        with contextlib.suppress(NotFoundError):
            self._api.call("DELETE", path("services", service_id))

    def _remove_all(self, kind: str) -> None:
        """Remove the project's objects of a kind. As in Compose, one that others use stays."""
        label = f"{STACK_LABEL}={self._project.name}"
        for item in self._api.get(path(f"{kind}s", filters={"label": [label]})):
            if item.get("Scope", "swarm") != "swarm":
                continue
            self._has_found = True
            subject = f"{kind} {item.get('Spec', item)['Name']}"
            if reason := self._remove(kind, item):
                print_warning(f"{subject} stays: {reason}")
            else:
                click.echo(printable(f"{subject}: removed"), err=True)

    def _remove(self, kind: str, item: Json) -> str:
        """Remove a network, secret or config, or return why it is still needed."""
        deadline = time.monotonic() + (NETWORK_SECONDS if kind == "network" else 0)
        while True:
            self._project.lock.check()
            try:
                self._api.call("DELETE", path(f"{kind}s", item.get("ID") or item["Id"]))
            except NotFoundError:
                return ""
            except _IN_USE as error:
                if time.monotonic() >= deadline:
                    return str(error)
                time.sleep(POLL_INTERVAL)
            else:
                return ""
