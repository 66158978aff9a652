"""The phases of a deployment, from checking the project to its plan."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

import click

from swarm.client import Client
from swarmctl.cli.api import Api
from swarmctl.cli.at_once import AtOnce
from swarmctl.cli.deploy.change import Change, Reporter
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.exposure import check_exposure
from swarmctl.cli.deploy.images import Images
from swarmctl.cli.deploy.lock import ProjectLock
from swarmctl.cli.deploy.move import Mover, find_move, real_path_on
from swarmctl.cli.deploy.profiles import with_inactive_services
from swarmctl.cli.deploy.release import last_content
from swarmctl.cli.deploy.sources import find_sources, record_directory
from swarmctl.cli.deploy.state import question_about, read_state
from swarmctl.cli.deploy.volumes import seed_volumes
from swarmctl.deploy.image_volumes import deployed_volumes, with_volumes
from swarmctl.deploy.model import ClusterState, Project
from swarmctl.deploy.seeding import seeds
from swarmctl.deploy.translate import complete, translate
from swarmctl.text import printable

MAX_SURVEY_AGE: Final = 1.0
"""Seconds for which a survey of the cluster may decide a plan. A longer build needs a new one."""


class Deployment:
    """One run of ``swarm deploy``. Call the public methods in their order.

    Raises:
        PreconditionError: the project cannot be deployed; the reasons have been printed.
    """

    def __init__(
        self,
        api: Api,
        client: Client,
        compose: Compose,
        project: Project,
        lock: ProjectLock,
        *,
        prune: bool,
        server_directory: str = "",
    ) -> None:
        self._api = api
        self._client = client
        self._compose = compose
        self._lock = lock
        self._prune = prune
        self._project = project
        self._reporter = Reporter("deployed")
        self.name = self._project.name
        with AtOnce() as calls:
            cluster = calls.add(self._survey)
            earlier = calls.add(last_content, client, lock)
        self._cluster = cluster.result()
        self._earlier = earlier.result()
        self._surveyed_at = time.monotonic()
        project = with_inactive_services(compose, project, self._cluster, prune=prune)
        self._sources = find_sources(api.host, compose, project, self._cluster, server_directory)
        self._project = self._sources.project
        self._plan_move(self._cluster)
        self._without_image_volumes = translate(self._project, self._cluster)
        self._translate(deployed_volumes(self._without_image_volumes, self._cluster))

    def prepare_images(self, *, build: bool, pull: bool, dry_run: bool) -> None:
        self._images = images = Images(
            api=self._api,
            client=self._client,
            project=self._project,
            cluster=self._cluster,
            dry_run=dry_run,
            pull=pull,
        )
        if build:
            images.build(self._compose)
        images.pin(self._compose)
        volumes = images.volumes(self._without_image_volumes, self._compose)
        if time.monotonic() - self._surveyed_at > MAX_SURVEY_AGE:
            self._plan_move(self._survey())
        self._translate(volumes)
        for service in self._stack.services.values():
            images.apply(service)
        with_checks = set(filter(images.has_health_check, self._project.services))
        complete(self._project, self._stack, self._cluster, with_checks)

    def show_plan(self) -> Change:
        """Print the plan, and return the change that carries it out."""
        change = Change(self._api, self._client, self._stack, self._cluster, self._earlier)
        check_exposure(self._project, self._stack, self._cluster, self._api.host)
        self._reporter.print(self._stack)
        change.print_plan()
        for line in self.move.describe() if self.move.is_needed else ():
            click.echo(printable(line))
        return change

    @contextlib.contextmanager
    def guarded(self, rollback: contextlib.AbstractContextManager[None]) -> Iterator[None]:
        """Undo a failure in the block: a move by the return to Compose, others by ``rollback``."""
        with contextlib.ExitStack() as guards:
            if not (self.move.is_needed and self.move.is_whole):
                guards.enter_context(rollback)
            if self.move.is_needed:
                mover = Mover(self._api, self._client, self._lock, self.move, self._stack)
                guards.enter_context(mover.moving())
            yield

    def prepare_data(self) -> None:
        record_directory(self._api, self._sources, self._cluster)
        local_image = partial(self._images.local_image, self._compose)
        seed_volumes(self._api, seeds(self._stack, self._cluster), local_image)

    def _survey(self) -> ClusterState:
        question = question_about(self._project, is_new=not self._lock.releases)
        return read_state(self._api, self._client, self.name, question)

    def _plan_move(self, cluster: ClusterState) -> None:
        self.move = find_move(self._api, self._project, cluster)
        self._cluster = self.move.after_stop()

    def _translate(self, image_volumes: dict[str, set[str]]) -> None:
        project = with_volumes(self._project, image_volumes)
        self._stack = translate(project, self._cluster, prune=self._prune)
        self._sources.apply(self._stack, self._cluster)
        self.move.check(self._stack, real_path_on(self._api.host))
        self._reporter.print(self._stack)
