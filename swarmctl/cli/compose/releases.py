"""``swarm compose releases`` and ``swarm compose rollback``."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import click

from swarm.errors import HostError
from swarmctl.cli.compose.group import complete_releases, project_option, selected_project
from swarmctl.cli.parsing.options import DURATION, FORMAT_HELP, flag, option
from swarmctl.cli.printing.output import Row, print_list, since

if TYPE_CHECKING:
    from swarm.api.overswarm.v1.releases_pb2 import Release

SHORT_COMMIT: Final = 8

_COLUMNS: Final = {
    "Number": "RELEASE",
    "CreatedSince": "CREATED",
    "User": "USER",
    "ShortCommit": "COMMIT",
    "Outcome": "OUTCOME",
    "Note": "NOTE",
}


@click.command()
@project_option
@option("--format, form", FORMAT_HELP, default="table")
@flag("-q, --quiet", "Only display the numbers")
@click.pass_context
def releases(ctx: click.Context, /, project_name: str, form: str, quiet: bool) -> None:
    """List the last ten releases of a project, the newest first.

    A deployment that changes something is a release, and so is a rollback.
    """
    from swarm.client import connect
    from swarmctl.cli.deploy.release import list_releases

    project = selected_project(ctx, project_name)
    with connect(ctx.obj) as client:
        history = list_releases(client, project)
    print_list(rows_of(history), _COLUMNS, form=form, quiet="Number" if quiet else "")


@click.command()
@click.argument(
    "number", type=click.IntRange(min=1), required=False, shell_complete=complete_releases
)
@project_option
@flag("--dry-run", "Print the plan, and change nothing")
@flag("--with-registry-auth", "Send registry credentials to the nodes")
@option("--timeout", "Time to wait for the services (0 for no limit)", type=DURATION, default="10m")
@click.pass_context
def rollback(
    ctx: click.Context,
    /,
    number: int | None,
    project_name: str,
    dry_run: bool,
    with_registry_auth: bool,
    timeout: int,
) -> None:
    """Return the whole project to a release, by default the last good one before the current one.

    It needs neither the source nor a build. It restores pruned services and removes added ones, but
    never a volume. It runs no job, keeps the current contents of secrets, and moves no service away
    from its data.

    The exit status is 0 only if that release runs.
    """
    from swarm.client import connect
    from swarmctl.cli.api import Api
    from swarmctl.cli.deploy.change import RolloutOptions
    from swarmctl.cli.deploy.lock import lock_project
    from swarmctl.cli.deploy.release import list_releases
    from swarmctl.cli.deploy.rollback import Rollback, advising_return
    from swarmctl.deploy.rollback import choose_release

    project = selected_project(ctx, project_name, changes=True)
    options = RolloutOptions(timeout=timeout / 1e9, with_registry_auth=with_registry_auth)
    try:
        with (
            connect(ctx.obj) as client,
            lock_project(client, project, "a rollback", options.timeout, dry_run=dry_run) as lock,
        ):
            history = list_releases(client, project)
            target = choose_release(project, history, number)
            planned = Rollback(Api(ctx.obj), client, project, history, target)
            if not dry_run:
                with advising_return(lock):
                    planned.carry_out(lock, options)
                click.echo(f"{project} is rolled back to release {target.number}.")
    except BrokenPipeError as error:  # other commands exit with status 0 in this case
        raise HostError("the output was closed during the rollback: roll back again") from error


def rows_of(history: Sequence[Release]) -> list[Row]:
    """Return a row for each release, the newest first.

    The newest is current only if it is good. Otherwise, the services may run a mix of releases.
    """
    from swarm.reports.releases import is_good

    return [
        _row(release, is_current=release is history[-1] and is_good(release))
        for release in reversed(history)
    ]


def _row(release: Release, *, is_current: bool) -> Row:
    from swarm.api.overswarm.v1.releases_pb2 import ReleaseOutcome

    outcome = ReleaseOutcome.Name(release.outcome).removeprefix("RELEASE_OUTCOME_")
    created_at = datetime.fromtimestamp(release.time // 10**9, UTC).isoformat()
    commit, dash, dirty = release.commit.partition("-")
    notes = ["current"] if is_current else []
    if release.restores:
        notes.append(f"rollback to {release.restores}")
    return {
        "Number": release.number,
        "CreatedAt": created_at,
        "CreatedSince": f"{since(release.time)} ago",
        "User": release.user,
        "Commit": release.commit,
        "ShortCommit": commit[:SHORT_COMMIT] + dash + dirty,
        "Outcome": outcome.lower().replace("_", " "),
        "Restores": release.restores,
        "Current": is_current,
        "Note": ", ".join(notes),
    }
