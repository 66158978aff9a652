"""Removes a locked project, or some of its services, and waits until all of that is gone."""

from __future__ import annotations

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
from swarmctl.cli.compose.volumes import Volumes
from swarmctl.cli.deploy.service_removal import remove_service
from swarmctl.cli.deploy.stopping import Stopper, may_run
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.dependencies import with_dependents
from swarmctl.deploy.project_volumes import VolumeChoice
from swarmctl.text import printable

NETWORK_SECONDS: Final = 10.0
"""How long a network that is in use is awaited. Its last containers may be just leaving it."""

_IN_USE: Final = (ConflictError, InvalidArgumentError, PreconditionError)


class Removal:
    """The removal of what Compose would remove: the services ``names``, or the active ones.

    Without a file, it removes those services and their dependents, or the whole project.
    """

    def __init__(
        self, project: DeployedProject, names: Collection[str], *, remove_orphans: bool
    ) -> None:
        self._project = project
        self._api = project.api
        self._is_whole = not names
        self._volumes: Volumes | None = None
        self._has_found = False
        self._keys: Collection[str] = ()
        """The selected services of the file, whether or not they are deployed."""
        self._kept: dict[str, str] = {}
        """Why services stay, by their names."""
        selected = project.select(names)
        if (file := project.selected.file) is None:
            selected = with_dependents(project.graph, selected, only_restart=False)
        elif names:
            self._keys = [key for key in file.services if file.service_name(key) in selected]
        else:
            self._keys = project.selected.active_services()
            known = set(map(file.service_name, file.services))
            for name in selected.difference(map(file.service_name, self._keys)):
                if name in known:
                    self._kept[name] = "its profile is not active; add --profile '*' to remove it"
                elif not remove_orphans:
                    self._kept[name] = "it is not in the file; add --remove-orphans to remove it"
        self._names = (selected & project.services.keys()) - self._kept.keys()

    def list_volumes(self) -> bool:
        """Add the volumes to the removal, and print them. Return whether any will be removed."""
        project = self._project
        services = project.client.control.ListServices(ListServicesRequest()).services
        specs = [service.spec for service in services]
        choice = VolumeChoice(
            project=project.name,
            removed=[spec for spec in specs if spec.annotations.name in self._names],
            others=[spec for spec in specs if spec.annotations.name not in self._names],
            file=project.selected.file,
            keys=self._keys,
            is_whole=self._is_whole,
            homes=project.client.cluster().slot_homes,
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
        for name, reason in sorted(self._kept.items()):
            print_warning(f"service {name} stays: {reason}")
        if remaining:
            raise PreconditionError("\n".join([f"parts of {project.name} remain:", *remaining]))
        if not (self._has_found or self._kept):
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
        remove_service(self._api, service_id)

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

    def _kept_networks(self) -> set[str]:
        tasks = (self._project.services[name]["Spec"]["TaskTemplate"] for name in self._kept)
        return {network["Target"] for task in tasks for network in task.get("Networks") or ()}

    def _remove(self, kind: str, item: Json) -> str:
        """Remove a network, secret or config, or return why it is still needed."""
        is_awaited = kind == "network" and item["Id"] not in self._kept_networks()
        deadline = time.monotonic() + (NETWORK_SECONDS if is_awaited else 0)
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
