"""``swarm compose up``, which is ``swarm deploy`` with Compose's flags."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import click

from swarm.util.durations import SECOND
from swarmctl.cli.compose.group import project_option, selection_of
from swarmctl.cli.deploy.command import deploy, shared_options
from swarmctl.cli.parsing.options import COUNT, flag, option


@click.command(context_settings={"allow_extra_args": True})
@project_option
@flag("-d, --detach", "Has no effect: the services always run in the background")
@flag("--build", "Has no effect: images are built unless --no-build is given")
@flag("--wait", "Has no effect: it always waits until the services are healthy")
@option("--wait-timeout", "Seconds to wait (0 for no limit)", type=COUNT, default=600)
@option(
    "--pull",
    "With 'always', look for newer versions of images and base images",
    type=click.Choice(["always", "missing", "policy"]),
    default="policy",
)
@flag("--remove-orphans, --prune, prune", "Remove services that are no longer in the project")
@shared_options
@click.pass_context
def up(
    ctx: click.Context,
    /,
    project_name: str,
    detach: bool,
    build: bool,
    wait: bool,
    wait_timeout: int,
    pull: str,
    **flags: Any,
) -> None:
    """Build and deploy the project, as 'swarm deploy' does.

    The exit status is 0 only if the new version runs.
    """
    _refuse_services(ctx, ctx.args)
    if build and flags["no_build"]:
        raise click.UsageError("--build and --no-build contradict each other: omit one", ctx)
    flags |= asdict(selection_of(ctx, project_name))
    flags["timeout_option"] = "--wait-timeout"
    ctx.invoke(deploy, pull=pull == "always", timeout=wait_timeout * SECOND, **flags)
    if not (detach or wait or flags["dry_run"]):
        click.echo("It runs in the background. To watch it: swarm compose logs -f", err=True)


def _refuse_services(ctx: click.Context, names: Sequence[str]) -> None:
    if names:
        raise click.UsageError(
            f"a release is the whole project: omit {' '.join(names)}. Services that have not"
            " changed keep running",
            ctx,
        )
