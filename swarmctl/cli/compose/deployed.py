"""A deployed project with the dependencies of its services, for the commands that change it."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from functools import cached_property

from swarm.api.overswarm.v1.releases_pb2 import RELEASE_OUTCOME_ADOPTED
from swarm.client import Client, connect
from swarm.docker.convert import Json
from swarm.errors import HostError, NotFoundError
from swarmctl.cli.api import Api
from swarmctl.cli.compose.project import project_services, select_services
from swarmctl.cli.compose.selected import SelectedProject
from swarmctl.cli.deploy.lock import ProjectLock, lock_project
from swarmctl.cli.deploy.release import read_content
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.dependencies import Graph, file_graph, release_graph


class DeployedProject:
    """A project or any other stack. Its services are read once it is locked.

    Attributes:
        selected: what the command's options select.
        services: the project's services, by their names in the swarm.
    """

    lock: ProjectLock

    def __init__(self, api: Api, client: Client, selection: Selection) -> None:
        self.api = api
        self.client = client
        self.services: dict[str, Json] = {}
        self._by_short_name: dict[str, Json] = {}
        self.selected = SelectedProject(selection, api.host)
        self.name = self.selected.name

    def read_services(self) -> None:
        self._by_short_name = project_services(self.api, self.name)
        self.services = {item["Spec"]["Name"]: item for item in self._by_short_name.values()}

    def select(self, names: Collection[str]) -> set[str]:
        """Return the names in the swarm of some services, or of all if none is given."""
        selected = select_services(self._by_short_name, list(names))
        return {service["Spec"]["Name"] for service in selected.values()}

    def short_name(self, name: str) -> str:
        """Return the name by which the commands know the service that has ``name`` in the swarm."""
        return next(iter(select_services(self._by_short_name, [name])))

    @cached_property
    def graph(self) -> Graph:
        """The dependencies by the current release, or else by the file. Without either, none."""
        releases = self.lock.releases
        graph: Graph = {}
        if releases and releases[-1].outcome != RELEASE_OUTCOME_ADOPTED:
            graph = release_graph(read_content(self.client, self.name, releases[-1].number))
        elif len(self.services) > 1 and self.selected.file is not None:
            graph = file_graph(self.selected.file)
        return {name: {} for name in self.services} | graph


@contextlib.contextmanager
def locked_project(
    host: str | None, selection: Selection, names: Collection[str], action: str, timeout: float
) -> Iterator[DeployedProject]:
    """Hold a project's lock. ``action`` is what other commands are told to wait for.

    Raises:
        NotFoundError: one of the services ``names`` is unknown. The lock is not awaited for that.
    """
    try:
        with connect(host) as client:
            project = DeployedProject(Api(host), client, selection)
            if names:
                project.read_services()
                project.select(names)
            with lock_project(client, project.name, action, timeout) as project.lock:
                project.read_services()
                yield project
    except BrokenPipeError as error:  # other commands exit with status 0 in this case
        raise HostError("the output was closed: run the command again") from error


def not_deployed(project: str) -> NotFoundError:
    return NotFoundError(f"project {project} is not deployed: run 'swarm compose up'")
