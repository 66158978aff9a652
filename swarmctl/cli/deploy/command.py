"""The ``swarm deploy`` command."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from swarm.errors import HostError
from swarm.ssh.session import start as start_ssh
from swarmctl.cli.parsing.options import DURATION, add_options, flag, option, repeatable

shared_options: Callable[[Any], Any] = add_options(
    [
        flag("--with-registry-auth", "Send registry credentials to the nodes"),
        flag("--rollback-on-failure", "Return to the last good release if the deployment fails"),
        flag("--no-build", "Build nothing: use this node's images, or those in their registries"),
        option(
            "--server-directory",
            "The project's directory on the server, for relative bind mounts; it is remembered",
            metavar="DIRECTORY",
        ),
        flag("-y, --yes", "Move the project from plain Compose without asking"),
        flag("--dry-run", "Print the plan, and change nothing in the swarm"),
    ]
)
"""Adds the options that ``swarm compose up`` also has."""


@click.command()
@repeatable("-f, --file, files", 'Compose file ("-" for stdin)', "FILE")
@option("-p, --project-name", "Name of the project and its stack", metavar="NAME")
@option("--project-directory", "Directory that relative paths start from", metavar="DIRECTORY")
@repeatable("--profile, profiles", "Also deploy the services of this profile", "NAME")
@repeatable("--env-file, env_files", "Read variables from this file instead of .env", "FILE")
@flag("--pull", "Look for newer versions of images and base images")
@flag("--prune", "Remove services that are no longer in the project")
@shared_options
@option("--timeout", "Time to wait for the services (0 for no limit)", type=DURATION, default="10m")
@click.pass_obj
def deploy(
    host: str | None,
    /,
    dry_run: bool,
    no_build: bool,
    pull: bool,
    prune: bool,
    rollback_on_failure: bool,
    with_registry_auth: bool,
    yes: bool,
    timeout: int,
    timeout_option: str = "--timeout",
    server_directory: str = "",
    **selection: Any,
) -> None:
    """Build and deploy a Compose project, without a registry.

    Run this in the project's directory, on a manager or with SWARM_HOST=ssh://USER@MANAGER. It
    builds the images, pushes them to the managers, prints what will change, and updates the
    services in the order of depends_on.

    The exit status is 0 only if the new version runs. An interrupted deployment can be repeated.
    A deployment that changes something is a release, which 'swarm compose rollback' undoes.

    If the project has containers under plain Compose, it asks, and then replaces them and takes
    over their volumes. If that fails, they run again.
    """
    start_ssh(host)  # Log in during the imports, and while Compose reads the project.
    from swarm.client import connect
    from swarmctl.cli.api import Api
    from swarmctl.cli.deploy.change import RolloutOptions
    from swarmctl.cli.deploy.compose import Compose
    from swarmctl.cli.deploy.deployment import Deployment
    from swarmctl.cli.deploy.lock import lock_project
    from swarmctl.cli.deploy.move import confirm_move, require_terminal
    from swarmctl.cli.deploy.release import git_commit
    from swarmctl.cli.deploy.rollback import undoing_failure
    from swarmctl.cli.deploy.selection import Selection

    compose = Compose(Selection(**selection), host)
    project = compose.read()
    api = Api(host)
    options = RolloutOptions(
        timeout=timeout / 1e9, with_registry_auth=with_registry_auth, timeout_option=timeout_option
    )
    try:
        with connect(host) as client:
            with lock_project(
                client, project.name, "a deployment", options.timeout, dry_run=dry_run
            ) as lock:
                deployment = Deployment(
                    api,
                    client,
                    compose,
                    project,
                    lock,
                    prune=prune,
                    server_directory=server_directory,
                )
                if deployment.move.is_needed and not (yes or dry_run):
                    require_terminal(project.name)  # before a long build
                deployment.prepare_images(build=not no_build, pull=pull, dry_run=dry_run)
                change = deployment.show_plan()
                if dry_run:
                    return
                if deployment.move.is_needed and not yes:
                    confirm_move(project.name)
                undo = undoing_failure(api, client, lock, options, rolls_back=rollback_on_failure)
                with deployment.guarded(undo):
                    commit = partial(git_commit, project.directory)
                    change.carry_out(lock, options, commit, prepare=deployment.prepare_data)
            click.echo(f"{project.name} is deployed.")
    except BrokenPipeError as error:  # other commands exit with status 0 in this case
        raise HostError("the output was closed during the deployment: deploy again") from error
