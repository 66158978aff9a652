"""The ``swarm migrate`` command and its subcommands ``check``, ``status`` and ``undo``.

The commands import what needs Linux when they run, because ``swarm --help`` loads this module.
"""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NoReturn

import click

from swarm.client import connect
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.process.daemon_socket import DaemonUnreachableError, socket_path
from swarm.process.log import configure
from swarm.reports.migration import Loss
from swarm.util.text import first_line
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import add_options, flag, is_given, option, repeatable
from swarmctl.cli.printing.output import print_warning, printable
from swarmctl.migrate.docker import Docker, manager_addresses
from swarmctl.migrate.findings import steps_of

if TYPE_CHECKING:
    from swarmctl.migrate.converter import Report
    from swarmctl.migrate.host import Host
    from swarmctl.migrate.journal import Record
    from swarmctl.migrate.rehearsal import Rehearsal
    from swarmctl.migrate.verify import DiffersError

NOT_READY: Final = 2
"""Exit status when the migration check finds errors. Status 1 means that it could not run."""

RESTART_DOCKER: Final = 3
"""Exit status when Docker must be restarted before ``swarm migrate undo`` can finish."""

DIFFERS: Final = 4
"""Exit status when all steps have completed, but containers or services differ from before."""

SHOWN_STEPS: Final = 12

_ENGINE: Final = option(
    "--engine", "Docker socket (default: the one that the daemon uses)", metavar="PATH"
)
_COMMON: Final = (
    _ENGINE,
    option(
        "--unlock-key-file, key_file",
        "File with the unlock key of a swarm with autolock, or '-' (default: ask for it)",
        type=click.File("rb"),
        default=None,
        show_default=False,
    ),
)
_DRAIN: Final = flag("--drain", "Replace this host's tasks instead of keeping them running")
_KINDS: Final = (
    repeatable(
        "--bridged",
        "Keep this network bridged (default: those with a container that has NET_ADMIN)",
        "NETWORK",
    ),
    repeatable("--routed", "Make this network routed, whatever its containers are", "NETWORK"),
)
_FORCE: Final = flag("--force", "Drain although tasks may lose their data or have no replacement")
_LOSSES: Final = repeatable(
    "--accept-loss, losses",
    "Migrate although this protection ends",
    type=click.Choice([loss.value for loss in Loss]),
)
_ACCEPT: Final = flag("--accept", "Finish although containers or services differ from before")
_FORMAT: Final = option(
    "-f, --format, form", "Output format", type=click.Choice(["text", "json"]), default="text"
)
_TIMEOUT: Final = option(
    "--timeout",
    "Seconds that each step may take",
    type=click.IntRange(1),
    default=300,
    metavar="SECONDS",
)


@click.group(cls=Group, invoke_without_command=True, subcommand_metavar="[COMMAND]")
@add_options((*_COMMON, _TIMEOUT, _DRAIN, _FORCE, *_KINDS, _LOSSES, _ACCEPT))
@click.pass_context
def migrate(
    ctx: click.Context,
    /,
    drain: bool,
    force: bool,
    bridged: tuple[str, ...],
    routed: tuple[str, ...],
    losses: tuple[str, ...],
    accept: bool,
    **flags: Any,
) -> int:
    """Take over a running Docker swarm.

    Run this on one of Docker's managers first: the swarm continues with an Overswarm manager on
    that host. The other managers are demoted; migrate and promote them next. Workers can follow at
    any time, or stay in Docker's swarm mode.

    On this host, dockerd is killed and restarted, and overlay networks and published ports are
    unavailable for a few seconds. Containers keep running, except that those that mount Docker's
    socket are restarted. If the host has to be drained instead, its tasks are replaced. Run
    'swarm migrate check' first to see what applies.

    The exit status is 0 if containers, services and ports are as before, 4 if they differ and
    --accept is not given, 2 if the check lists errors to resolve, and 1 after other failures.

    If it is interrupted, run it again. On the manager, that also shows which steps are left.
    """
    from swarmctl.migrate import forward
    from swarmctl.migrate.bridging import choice_of
    from swarmctl.migrate.check import CheckFailedError
    from swarmctl.migrate.verify import DiffersError

    if ctx.invoked_subcommand is not None:
        default = click.core.ParameterSource.DEFAULT
        if any(ctx.get_parameter_source(name) is not default for name in ctx.params):
            raise click.UsageError(f"options must come after '{ctx.invoked_subcommand}'", ctx)
        return 0
    networks = choice_of(bridged, routed)
    with _host(ctx.obj, **flags) as host:
        try:
            record = forward.migrate(
                host, drain=drain, force=force, networks=networks, losses=losses, accept=accept
            )
        except DiffersError as failed:
            _exit_with_differences(failed)
        except CheckFailedError as failed:
            _print_findings(failed.report)
            click.echo(f"Error: {failed}", err=True)
            ctx.exit(NOT_READY)
        info = host.daemon.info()
        if not record.manager or not info.manager:
            click.echo(
                f"This node ({info.node_id}) now runs on Overswarm.\n"
                "To see which steps are left, run 'swarm migrate' on the host that took the swarm"
                " over."
            )
            if host.journal.load_plan().awaits_promotion:
                click.echo(
                    "\nContainers with Docker's socket see no changes until this node is a manager"
                    f" again. Next:\n\n  on a manager: swarm node promote {info.node_id}\n"
                    "  on this host: swarm migrate"
                )
            return 0
        click.echo(f"The swarm runs on Overswarm, with this node ({info.node_id}) as a manager.")
        _print_steps(forward.next_steps(host.daemon.nodes(), record))
    return 0


@migrate.command()
@add_options((*_COMMON, _DRAIN, _FORCE, *_KINDS, _LOSSES))
@option(
    "--docker-dir",
    "Check this copy of /var/lib/docker/swarm, without asking Docker",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=None,
    show_default=False,
)
@_FORMAT
@click.pass_obj
def check(
    daemon: str | None,
    engine: str,
    key_file: BinaryIO | None,
    drain: bool,
    force: bool,
    bridged: tuple[str, ...],
    routed: tuple[str, ...],
    losses: tuple[str, ...],
    docker_dir: Path | None,
    form: str,
) -> int:
    """Check whether this host can be migrated, and what would be interrupted. Nothing is changed.

    The exit status is 0 if it can, 2 if there are errors to resolve, and 1 if the check could not
    be made.
    """
    from swarmctl.migrate import worker
    from swarmctl.migrate.bridging import choice_of
    from swarmctl.migrate.check import check_files, check_swarm, check_worker, require_active
    from swarmctl.migrate.journal import Journal
    from swarmctl.migrate.plan import announce, make_plan, migrate_command

    ask_key = _key_source(key_file)
    networks = choice_of(bridged, routed)
    if docker_dir is not None:
        given = {
            "engine": is_given("engine"),
            "drain": drain,
            "force": force,
            "accept-loss": losses,
        }
        for name in filter(given.get, given):
            print_warning(f"--{name} has no effect with --docker-dir, which checks only the files")
        report = check_files(docker_dir, ask_key, networks)
    else:
        _require_root()
        rehearsal = _rehearsal(daemon, engine)
        docker = rehearsal.docker
        journal = Journal(docker.root())
        swarm = docker.swarm()
        record = journal.load()
        if record and not record.is_obsolete(swarm) and (record.undoing or journal.aside.exists()):
            raise PreconditionError(_progress_of(record))
        require_active(swarm)
        plan = make_plan(docker, drain=drain, networks=networks, losses=losses)
        if swarm["ControlAvailable"]:
            get_key = ask_key if key_file else docker.unlock_key
            report = check_swarm(rehearsal, get_key, plan, force=force)
        else:
            risks = worker.check(journal, manager_addresses(swarm), plan, force=force)
            report = check_worker(rehearsal, plan) | {"Plan": [*announce(plan), *risks]}
    if form == "json":
        click.echo(json.dumps(report, indent=2))
    else:
        _print_report(report, migrate_command(networks, losses, drain=drain))
    return 0 if report["Ready"] else NOT_READY


@migrate.command()
@add_options((_ENGINE, _DRAIN, *_KINDS, _LOSSES, _FORMAT))
@click.pass_obj
def status(
    daemon: str | None,
    engine: str,
    drain: bool,
    bridged: tuple[str, ...],
    routed: tuple[str, ...],
    losses: tuple[str, ...],
    form: str,
) -> int:
    """Show this host's migration progress and any obstacles. Nothing is changed.

    Unlike 'check', this works on every node before the takeover, and after a migration.
    The exit status is 2 if there are errors to resolve.
    """
    from swarmctl.migrate.bridging import choice_of
    from swarmctl.migrate.status import host_status

    _require_root()
    networks = choice_of(bridged, routed)
    report = host_status(_rehearsal(daemon, engine), drain=drain, networks=networks, losses=losses)
    if form == "json":
        click.echo(json.dumps(report, indent=2))
    else:
        _print_findings(report)
        for key in ("NodeID", "TakesOver", "Ready", "Started", "Finished"):
            click.echo(printable(f"{key}: {str(report[key]).lower()}"))
    return 0 if report["Ready"] else NOT_READY


@migrate.command()
@add_options((*_COMMON, _TIMEOUT, _ACCEPT))
@flag("-y, --yes", "Do not ask for confirmation")
@flag("--force", "Continue even if the managers are unreachable or tasks have no replacement")
@click.pass_obj
def undo(daemon: str | None, /, yes: bool, force: bool, accept: bool, **flags: Any) -> int:
    """Give this host back to Docker, and the swarm too if this host took it over.

    It first lists the changes that will be lost. Docker must then be restarted (exit status 3), and
    a second run finishes.
    """
    from swarmctl.migrate.tls_port import undo_advice
    from swarmctl.migrate.undo import undo as undo_migration
    from swarmctl.migrate.verify import DiffersError

    def confirm(losses: list[str]) -> None:
        if losses:
            click.echo("Undoing the migration will lose:")
        else:
            click.echo("No changes will be lost.")
        for line in losses:
            click.echo(f"  {printable(line)}")
        if yes:
            return
        if not sys.stdin.isatty():
            raise PreconditionError("there is no terminal to ask for confirmation: use --yes")
        click.confirm("Undo the migration?", abort=True)

    with _host(daemon, **flags) as host:
        try:
            is_back = undo_migration(host, confirm, force=force, accept=accept)
        except DiffersError as failed:
            _exit_with_differences(failed)
        if advice := undo_advice():
            print_warning(advice)
        if is_back:
            click.echo("This host is back in Docker's swarm mode.")
            return 0
    click.echo(
        "Docker has its files back, and reads them when it starts. Next, on this host:\n\n"
        "  systemctl restart docker\n  swarm migrate undo"
    )
    return RESTART_DOCKER


class _Progress:
    """Prints each step as a line on standard error, so that all of them stay visible."""

    def step(self, text: str) -> None:
        click.echo(f"==> {printable(text)}", err=True)

    def detail(self, text: str) -> None:
        click.echo(f"    {printable(text)}", err=True)

    def warn(self, text: str) -> None:
        click.echo(f"Warning: {printable(text)}", err=True)


@contextmanager
def _host(
    daemon: str | None, engine: str, key_file: BinaryIO | None, timeout: int
) -> Iterator[Host]:
    from swarmctl.migrate.host import Host
    from swarmctl.migrate.journal import Journal

    _require_root()
    configure(level="error")
    with connect(daemon) as client:
        detected_engine = client.info().engine
        socket = engine or detected_engine
        docker = Docker(socket) if socket else None
        if docker is None or not docker.answers():
            raise HostError(
                "Docker does not answer on this host: start it, and run 'swarm migrate' again"
            )
        journal = Journal(docker.root())
        with journal.locked():
            yield Host(
                docker=docker,
                daemon=client,
                run_dir=Path(socket_path(daemon)).parent,
                journal=journal,
                progress=_Progress(),
                unlock_key=_key_source(key_file),
                timeout=timeout,
            )


def _progress_of(record: Record) -> str:
    from swarmctl.migrate import forward

    if record.undoing:
        return forward.UNDOING
    if record.finished:
        return "this host has been migrated: 'swarm migrate' shows which steps are left"
    return forward.UNFINISHED


def _exit_with_differences(failed: DiffersError) -> NoReturn:
    for difference in failed.differences:
        click.echo(printable(f"differs: {difference.problem}"))
        click.echo(f"  What to do: {printable(difference.repair)}\n")
    click.echo(f"Error: {failed}", err=True)
    click.get_current_context().exit(DIFFERS)


def _require_root() -> None:
    if os.geteuid() != 0:
        raise HostError("only root can read Docker's files: use sudo")


def _rehearsal(daemon: str | None, engine: str) -> Rehearsal:
    from swarmctl.migrate.rehearsal import Rehearsal

    try:
        with connect(daemon) as client:
            info = client.info()
    except DaemonUnreachableError:  # the check also works without a daemon
        return Rehearsal(Docker(engine))
    return Rehearsal(Docker(engine or info.engine), info.state_dir)


def _key_source(file: BinaryIO | None) -> Callable[[], str]:
    """Return a function that gets the unlock key from the user.

    The key is deliberately not fetched from Docker. A user who does not have it would be unable to
    resume an interrupted migration.
    """

    @functools.cache
    def unlock_key() -> str:
        if file is not None:
            return first_line(file, f"the unlock key file {file.name}")
        if not sys.stdin.isatty():
            raise InvalidArgumentError(
                "this swarm uses autolock: give its key with --unlock-key-file"
                " ('docker swarm unlock-key -q' shows it)"
            )
        return str(click.prompt("Please enter unlock key", hide_input=True, err=True)).strip()

    return unlock_key


def _print_report(report: Report, command: str) -> None:
    others = _print_swarm(report) if "Counts" in report else []
    _print_findings(report)
    if not report["Ready"]:
        outcome = "This host cannot be migrated"
        if "Counts" in report:
            outcome = "The swarm cannot be taken over"
        click.echo(f"{outcome} until these errors are resolved.")
        return
    if any(map(steps_of, report["Findings"])):
        command = "the commands above. They include the migration."
    click.echo(printable(f"Ready. Next, on this host: {command}"))
    if others:
        click.echo(printable(f"It demotes {', '.join(others)}; their containers keep running."))
        click.echo(
            "Until they are migrated and promoted again, nothing there can manage the swarm."
        )
    for line in report.get("Plan", ()):
        click.echo(printable(line))


def _print_swarm(report: Report) -> list[str]:
    """Print a summary of the swarm, and return the hostnames of the other managers."""
    names = {"RunningTasks": "running task"}
    counts = []
    for kind, count in report["Counts"].items():
        singular = names.get(kind, kind.lower()[:-1])
        noun = singular if count == 1 else f"{singular}s"
        counts.append(f"{count} {noun}")
    managers = [node for node in report["Nodes"] if node["Role"] == "manager"]
    others = sorted(node["Hostname"] for node in managers if node["ID"] != report["NodeID"])
    click.echo(f"Swarm {printable(report['ClusterID'])}: {', '.join(counts)}")
    click.echo(printable(f"Managers: {', '.join(['this host', *others])}"))
    autolock = "on; have the unlock key ready" if report["Autolock"] else "off"
    click.echo(f"Autolock: {autolock}\n")
    return others


def _print_findings(report: Report) -> None:
    for finding in report["Findings"]:
        click.echo(printable("{Severity}: {Kind} {Name}: {Problem}".format_map(finding)))
        click.echo(f"  What to do: {printable(finding['Advice'])}\n")
        if steps := steps_of(finding):
            click.echo("".join(f"    {printable(step)}\n" for step in steps))


def _print_steps(steps: list[tuple[str, str, str]]) -> None:
    if not steps:
        click.echo("All nodes run on Overswarm; no steps remain.")
        return
    click.echo("\nNext, one at a time, with Overswarm's daemon running on each host:\n")
    shown = [(printable(f"on {where}: {command}"), why) for where, command, why in steps]
    width = max(len(step) for step, _ in shown[:SHOWN_STEPS])
    for step, why in shown[:SHOWN_STEPS]:
        click.echo(f"  {step:<{width}}  # {why}")
    if len(steps) > SHOWN_STEPS:
        click.echo(f"  and {len(steps) - SHOWN_STEPS} more")
    click.echo("\nWorkers may also stay on Docker Swarm. To undo the migration: swarm migrate undo")
