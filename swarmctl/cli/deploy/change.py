"""Plans and carries out the change to a stack, for a deployment and for a rollback alike."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import click

from swarm.api.overswarm.v1.releases_pb2 import BeginReleaseRequest, ReleaseContent
from swarm.client import Client
from swarm.errors import PreconditionError, SwarmError
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.lock import ProjectLock
from swarmctl.cli.deploy.old_images import free_old_images
from swarmctl.cli.deploy.release import recording
from swarmctl.cli.deploy.rollout import Rollout
from swarmctl.cli.deploy.state import read_state
from swarmctl.cli.deploy.submit import (
    Submitter,
    create_prerequisites,
    remove_first_pins,
    remove_services,
)
from swarmctl.cli.deploy.validation import validate
from swarmctl.cli.printing.output import print_error, print_warning
from swarmctl.deploy.files import new_files, obsolete_files
from swarmctl.deploy.model import ClusterState, Stack
from swarmctl.deploy.plan import Action, describe, plan
from swarmctl.deploy.releases import content_of, finished_services, is_release, unproven_services
from swarmctl.text import printable


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutOptions:
    """The options that deployments and rollbacks share. ``timeout`` is in seconds; 0 is none."""

    timeout: float
    with_registry_auth: bool
    timeout_option: str = "--timeout"


class Reporter:
    """Prints the reports of a stack, each warning once. ``goal`` is what its errors prevent."""

    def __init__(self, goal: str) -> None:
        self._goal = goal
        self._warned: set[str] = set()

    def print(self, stack: Stack) -> None:
        """Print the warnings that are new, and raise PreconditionError if there are errors."""
        for warning in stack.report.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                print_warning(warning)
        for error in dict.fromkeys(stack.report.errors):
            print_error(error)
        if stack.report.errors:
            raise PreconditionError(f"{stack.name} cannot be {self._goal}; no service was changed")


class Change:
    """The steps from a cluster's state to a stack.

    What the managers would refuse is added to the stack's report. ``earlier`` is the content of
    the last release or, for a rollback, of the one that it restores.
    """

    def __init__(
        self, api: Api, client: Client, stack: Stack, cluster: ClusterState, earlier: ReleaseContent
    ) -> None:
        self._api = api
        self._client = client
        self._stack = stack
        self._cluster = cluster
        self._earlier = earlier
        self._read_state = partial(read_state, api, client, stack.name)
        self._steps = plan(stack, cluster)
        self._is_idle = not (
            any(step.action is not Action.KEEP for step in self._steps)
            or (stack.prunes and stack.orphans(cluster))
            or stack.networks.keys() - cluster.networks.keys()
            or new_files(stack, cluster)
        )
        """Whether the plan changes nothing, so that the cluster needs no further survey."""
        validate(client, stack, cluster, self._steps)

    def print_plan(self) -> None:
        for line in describe(self._stack, self._cluster, self._steps):
            click.echo(printable(line))

    def carry_out(
        self,
        lock: ProjectLock,
        options: RolloutOptions,
        commit: Callable[[], str],
        *,
        prepare: Callable[[], None] = lambda: None,
        restores: int = 0,
    ) -> None:
        """Change the services, wait for them, and remove what they no longer need.

        Args:
            lock: the project's lock. Its releases are brought up to date.
            options: the user's options.
            commit: returns the Git commit for the release's record.
            prepare: runs after the networks and files are created, and before the services are.
            restores: for a rollback, the number of the deployment whose specs it restores.

        Raises:
            SwarmError: a service has failed, or the time is up.
        """
        lock.check()
        unproven = unproven_services(self._cluster, lock.releases)
        with contextlib.ExitStack() as release:
            if restores or is_release(self._stack, self._cluster, lock.releases, self._earlier):
                request = BeginReleaseRequest(
                    commit=commit(),
                    restores=restores,
                    content=content_of(self._stack, self._cluster, self._earlier),
                    finished_services=finished_services(self._cluster),
                )
                release.push(partial(self._free_images, lock))  # once the outcome is recorded
                release.enter_context(recording(self._client, lock, request))
            create_prerequisites(self._api, self._stack, self._cluster)
            prepare()
            self._roll_out(lock, options, unproven)
        if not self._is_idle or obsolete_files(self._stack, self._cluster, lock.releases):
            self._clean_up(lock)

    def _roll_out(self, lock: ProjectLock, options: RolloutOptions, unproven: set[str]) -> None:
        submitter = Submitter(
            api=self._api,
            client=self._client,
            stack=self._stack,
            cluster=self._cluster if self._is_idle else self._read_state(),
            read_state=self._read_state,
            with_registry_auth=options.with_registry_auth,
            check_lock=lock.check,
            unproven=unproven,
        )
        Rollout(
            api=self._api,
            submitter=submitter,
            steps=self._steps,
            timeout_option=options.timeout_option,
        ).run(options.timeout)
        if self._stack.prunes and (orphans := self._stack.orphans(self._cluster)):
            lock.check()
            remove_services(self._api, self._cluster, orphans)
            submitter.limit_rollbacks()

    def _free_images(
        self, lock: ProjectLock, error: type[BaseException] | None, *_: object
    ) -> None:
        if not lock.why_unrecorded and error is not KeyboardInterrupt:
            free_old_images(self._api, self._client, lock.project)

    def _clean_up(self, lock: ProjectLock) -> None:
        try:
            lock.check()
            cluster = self._read_state()
            remove_first_pins(self._api, self._steps, cluster)
            for file in obsolete_files(self._stack, cluster, lock.releases):
                self._api.call("DELETE", path(f"{file.kind}s", cluster.files[file].id))
        except SwarmError as error:
            print_warning(f"the next deployment will finish cleaning up: {error}")
