"""The phases of a deployment, from checking the project to removing what it no longer needs."""

from __future__ import annotations

from functools import partial

import click

from swarm.client import Client
from swarm.errors import PreconditionError, SwarmError
from swarm.settings.local_data import is_data
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.exposure import warn_of_exposure
from swarmctl.cli.deploy.images import Images
from swarmctl.cli.deploy.rollout import Rollout
from swarmctl.cli.deploy.state import read_state, with_inventories
from swarmctl.cli.deploy.submit import (
    Submitter,
    create_prerequisites,
    remove_first_pins,
    remove_services,
)
from swarmctl.cli.deploy.validation import validate
from swarmctl.cli.deploy.volumes import seed_volumes
from swarmctl.cli.printing.output import print_error, print_warning
from swarmctl.deploy.files import obsolete_files
from swarmctl.deploy.image_volumes import deployed_volumes, with_volumes
from swarmctl.deploy.model import ClusterState
from swarmctl.deploy.plan import Step, describe, plan
from swarmctl.deploy.seeding import seeds
from swarmctl.deploy.specs import mounts_of
from swarmctl.deploy.translate import complete, translate
from swarmctl.text import printable


class Deployment:
    """One run of ``swarm deploy``. Call the public methods in their order.

    Raises:
        PreconditionError: the project cannot be deployed; the reasons have been printed.
    """

    def __init__(self, api: Api, client: Client, compose: Compose, *, prune: bool) -> None:
        self._api = api
        self._client = client
        self._compose = compose
        self._prune = prune
        self._project = compose.read()
        self._warned: set[str] = set()
        self.name = self._project.name
        self._cluster = self._survey()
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
        self._cluster = self._survey()  # it may have changed during a long build
        self._translate(volumes)
        for service in self._stack.services.values():
            images.apply(service)
        with_checks = set(filter(images.has_health_check, self._project.services))
        complete(self._project, self._stack, self._cluster, with_checks)

    def show_plan(self) -> list[Step]:
        steps = plan(self._stack, self._cluster)
        validate(self._client, self._stack, self._cluster, steps)
        warn_of_exposure(self._project, self._stack, self._cluster, self._client.info().engine)
        self._print_report()
        for line in describe(self._stack, self._cluster, steps):
            click.echo(printable(line))
        return steps

    def roll_out(self, steps: list[Step], timeout: float, *, with_registry_auth: bool) -> None:
        create_prerequisites(self._api, self._stack, self._cluster)
        local_image = partial(self._images.local_image, self._compose)
        seed_volumes(self._api, seeds(self._stack, self._cluster), local_image)
        self._submitter = Submitter(
            api=self._api,
            client=self._client,
            stack=self._stack,
            read_state=self._read_state,
            with_registry_auth=with_registry_auth,
        )
        Rollout(api=self._api, submitter=self._submitter, steps=steps).run(timeout)

    def clean_up(self, steps: list[Step]) -> None:
        if self._prune and (orphans := self._stack.orphans(self._cluster)):
            remove_services(self._api, self._cluster, orphans)
            self._submitter.limit_rollbacks()
        try:
            cluster = self._read_state()
            remove_first_pins(self._api, steps, cluster)
            for file in obsolete_files(self._stack, cluster):
                self._api.call("DELETE", path(f"{file.kind}s", cluster.files[file].id))
        except SwarmError as error:
            print_warning(f"the next deployment will finish cleaning up: {error}")

    def advise(self) -> None:
        """Warn of the Compose commands that would now start a second writer on the data."""
        services = self._stack.services.values()
        if any(is_data(mount) for service in services for mount in mounts_of(service.spec)):
            click.echo(
                f"For a one-off command, use 'swarm service run {self.name}_SERVICE COMMAND'."
                " 'docker compose run' and 'up' would start a second writer on the same data.",
                err=True,
            )

    def _read_state(self) -> ClusterState:
        return read_state(self._api, self._client, self.name)

    def _survey(self) -> ClusterState:
        return with_inventories(self._read_state(), self._client, self._project)

    def _translate(self, image_volumes: dict[str, set[str]]) -> None:
        project = with_volumes(self._project, image_volumes)
        self._stack = translate(project, self._cluster, prune=self._prune)
        self._print_report()

    def _print_report(self) -> None:
        """Print the warnings that are new, and end the deployment if there are errors."""
        report = self._stack.report
        for warning in report.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                print_warning(warning)
        for error in dict.fromkeys(report.errors):
            print_error(error)
        if report.errors:
            raise PreconditionError(f"{self.name} cannot be deployed; no service was changed")
