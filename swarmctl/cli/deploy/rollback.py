"""Returns a project to an earlier release, on request or after a failed deployment."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Sequence

import click

from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.api.overswarm.v1.images_pb2 import ListImagesRequest
from swarm.client import Client
from swarm.errors import PreconditionError, SwarmError
from swarm.images.reference import is_swarm_image
from swarm.process.daemon_socket import ssh_sessions
from swarm.reports.facts import InventoryQuestion
from swarm.reports.releases import RELEASES_WITH_IMAGES, default_target, is_good, origin_of
from swarmctl.cli.api import Api
from swarmctl.cli.deploy.change import Change, Reporter, RolloutOptions
from swarmctl.cli.deploy.lock import ProjectLock
from swarmctl.cli.deploy.release import read_content
from swarmctl.cli.deploy.state import read_state
from swarmctl.cli.printing.output import print_error
from swarmctl.deploy.data import named_volumes
from swarmctl.deploy.model import ClusterState, Stack
from swarmctl.deploy.rollback import restore, with_dependencies


class Rollback:
    """One return of a project to its release ``target``. Creating it prints the plan.

    Raises:
        PreconditionError: the release cannot be restored; the reasons have been printed.
    """

    def __init__(
        self,
        api: Api,
        client: Client,
        project: str,
        releases: Sequence[pb.Release],
        target: pb.Release,
    ) -> None:
        self._target = target
        self._content = read_content(client, project, target.number)
        if target.outcome == pb.RELEASE_OUTCOME_ADOPTED:
            latest = read_content(client, project, releases[-1].number)
            self._content = with_dependencies(self._content, latest)
        volumes = named_volumes(*(service.spec for service in self._content.services))
        question = InventoryQuestion(volumes=tuple(sorted(volumes)), ports=()) if volumes else None
        cluster = read_state(api, client, project, question)
        stack = restore(project, target, self._content, releases, cluster)
        if not is_good(target):
            stack.report.warn(f"release {target.number} has never been seen to work")
        _check_images(client, stack, cluster)
        reporter = Reporter(f"rolled back to release {target.number}")
        reporter.print(stack)
        self._change = Change(api, client, stack, cluster, self._content)
        reporter.print(stack)
        click.echo(f"Rollback of {project} to release {target.number}:")
        self._change.print_plan()

    def carry_out(self, lock: ProjectLock, options: RolloutOptions) -> None:
        self._change.carry_out(
            lock, options, lambda: self._target.commit, restores=origin_of(self._target)
        )


@contextlib.contextmanager
def undoing_failure(
    api: Api, client: Client, lock: ProjectLock, options: RolloutOptions, *, rolls_back: bool
) -> Iterator[None]:
    """If the release in the block fails, roll it back, or add the command for that to its error."""
    last = lock.releases[-1].number if lock.releases else 0
    try:
        yield
    except SwarmError as error:
        if lock.is_overtaken():  # A rollback would undo the other command's release.
            raise
        is_recorded = bool(lock.releases) and lock.releases[-1].number > last
        target = default_target(lock.releases) if is_recorded else None
        if target is None:
            if rolls_back:
                raise PreconditionError(f"{error}\n{_why_no_rollback(lock, last)}") from error
            raise
        if not rolls_back:
            raise _with_advice(error, lock.project, target) from error
        print_error(str(error))
        try:
            lock.check()
            Rollback(api, client, lock.project, lock.releases, target).carry_out(lock, options)
        except SwarmError as second:
            raise PreconditionError(
                f"{second}\nThe deployment has failed, and so has its rollback. To repeat that,"
                f" run: {_command(lock.project, target)}"
            ) from second
        raise PreconditionError(
            f"the deployment has failed, and {lock.project} is rolled back to release"
            f" {target.number}"
        ) from error


@contextlib.contextmanager
def advising_return(lock: ProjectLock) -> Iterator[None]:
    """If the rollback in the block fails, name the good release that it has begun to replace."""
    before = lock.releases
    try:
        yield
    except SwarmError as error:
        has_begun = bool(before) and lock.releases[-1].number > before[-1].number
        if has_begun and is_good(before[-1]) and not lock.is_overtaken():
            raise _with_advice(error, lock.project, before[-1]) from error
        raise


def _with_advice(error: SwarmError, project: str, target: pb.Release) -> PreconditionError:
    advice = f"To return to release {target.number}, run: {_command(project, target)}"
    return PreconditionError(f"{error}\n{advice}")


def _command(project: str, target: pb.Release) -> str:
    host = "".join(f" --host {shlex.quote(str(session.address))}" for session in ssh_sessions())
    return f"swarm{host} compose rollback -p {shlex.quote(project)} {target.number}"


def _why_no_rollback(lock: ProjectLock, last: int) -> str:
    if lock.why_unrecorded:
        return f"Nothing was rolled back, because {lock.why_unrecorded}"
    if lock.releases and lock.releases[-1].number == last:
        return "Nothing was rolled back, because this deployment is not a release."
    return "Nothing was rolled back, because there is no earlier good release."


def _check_images(client: Client, stack: Stack, cluster: ClusterState) -> None:
    """Refuse to give a service an image that no manager has."""
    wanted = {}
    for name, service in stack.services.items():
        image = service.spec.task.container.image
        deployed = cluster.services.get(name)
        if is_swarm_image(image) and not (deployed and deployed.spec.task.container.image == image):
            wanted[service.key] = image
    if not wanted:
        return
    images = client.images.ListImages(ListImagesRequest()).images
    stored = {image.reference for image in images if image.managers}
    for key, image in wanted.items():
        if image not in stored:
            stack.report.refuse(
                f"service {key}: no manager has its image {image}. They keep those of the last"
                f" {RELEASES_WITH_IMAGES} good releases, and a backup has none: push it again, or"
                " deploy that version from its source"
            )
