"""The ``swarm deploy`` command."""

from __future__ import annotations

from typing import Any

import click

from swarm.errors import HostError
from swarmctl.cli.parsing.options import DURATION, flag, option, repeatable


@click.command()
@repeatable("-f, --file, files", 'Compose file ("-" for stdin)', "FILE")
@option("-p, --project-name", "Name of the project and its stack", metavar="NAME")
@option("--project-directory", "Directory that relative paths start from", metavar="DIRECTORY")
@repeatable("--profile, profiles", "Also deploy the services of this profile", "NAME")
@repeatable("--env-file, env_files", "Read variables from this file instead of .env", "FILE")
@flag("--dry-run", "Print the plan, and change nothing in the swarm")
@flag("--no-build", "Build nothing: use this node's images, or those in their registries")
@flag("--pull", "Look for newer versions of images and base images")
@flag("--prune", "Remove services that are no longer in the project")
@flag("--with-registry-auth", "Send registry credentials to the nodes")
@option("--timeout", "Time to wait for the services (0 for no limit)", type=DURATION, default="10m")
@click.pass_obj
def deploy(
    host: str | None,
    /,
    dry_run: bool,
    no_build: bool,
    pull: bool,
    prune: bool,
    with_registry_auth: bool,
    timeout: int,
    **selection: Any,
) -> None:
    """Build and deploy a Compose project, without a registry.

    Run this on a manager, in the project's directory. It builds the images, pushes them to the
    managers, prints what will change, and updates the services in the order of depends_on.

    The exit status is 0 only if the new version runs. An interrupted deployment can be repeated.
    """
    from swarm.client import connect
    from swarmctl.cli.api import Api
    from swarmctl.cli.deploy.compose import Compose, Selection
    from swarmctl.cli.deploy.deployment import Deployment

    api = Api(host)
    compose = Compose(Selection(**selection), api.address)
    try:
        with connect(host) as client:
            deployment = Deployment(api, client, compose, prune=prune)
            deployment.prepare_images(build=not no_build, pull=pull, dry_run=dry_run)
            steps = deployment.show_plan()
            if not dry_run:
                deployment.roll_out(steps, timeout / 1e9, with_registry_auth=with_registry_auth)
                deployment.clean_up(steps)
                deployment.advise()
                click.echo(f"{deployment.name} is deployed.")
    except BrokenPipeError as error:  # other commands exit with status 0 in this case
        raise HostError("the output was closed during the deployment: deploy again") from error
