"""The root click command, its lazily loaded subcommands, and the reporting of usage errors."""

from __future__ import annotations

import sys
from typing import Any, Final

import click

from swarm.contract import DOCKER_SOCKET, RUN_DIR
from swarm.errors import HostError, InvalidArgumentError
from swarm.ssh.address import address_of
from swarmctl.cli.api import Api
from swarmctl.cli.compose.alternatives import instead_of_flag
from swarmctl.cli.missing_commands import ADVICE
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import flag, option
from swarmctl.cli.printing.output import print_error

_COMMANDS: Final = {
    "backup": "swarmctl.cli.admin.backup:backup",
    "ca": "swarmctl.cli.admin.ca:ca",
    "client-cert": "swarmctl.cli.admin.client_cert:client_cert",
    "completion": "swarmctl.cli.tree:completion",
    "compose": "swarmctl.cli.compose.group:compose",
    "config": "swarmctl.cli.services.secrets_configs:config",
    "connectivity": "swarmctl.cli.tools.diagnose:connectivity",
    "daemon": "swarmctl.cli.admin.daemon:daemon",
    "deploy": "swarmctl.cli.deploy.command:deploy",
    "docker-socket": "swarmctl.cli.admin.daemon:docker_socket",
    "doctor": "swarmctl.cli.tools.diagnose:doctor",
    "endpoints": "swarmctl.cli.networking.endpoint:endpoints",
    "flows": "swarmctl.cli.networking.flows:flows",
    "gossip": "swarmctl.cli.networking.gossip:gossip",
    "image": "swarmctl.cli.services.images:image",
    "info": "swarmctl.cli.admin.cluster:info",
    "init": "swarmctl.cli.admin.cluster:init",
    "join": "swarmctl.cli.admin.cluster:join",
    "join-token": "swarmctl.cli.admin.settings:join_token",
    "lab": "swarmctl.cli.tools.lab:lab",
    "leave": "swarmctl.cli.admin.cluster:leave",
    "migrate": "swarmctl.cli.admin.migrate:migrate",
    "network": "swarmctl.cli.networking.network:network",
    "node": "swarmctl.cli.admin.node:node",
    "policy": "swarmctl.cli.networking.flows:policy",
    "process": "swarmctl.cli.containers.group:process",
    "protos": "swarmctl.cli.tools.protos:protos",
    "restore": "swarmctl.cli.admin.backup:restore",
    "rotate-keys": "swarmctl.cli.networking.gossip:rotate_keys",
    "secret": "swarmctl.cli.services.secrets_configs:secret",
    "service": "swarmctl.cli.services.commands:service",
    "stack": "swarmctl.cli.services.stack:stack",
    "trace": "swarmctl.cli.tools.diagnose:trace",
    "ui": "swarmctl.cli.tools.ui:ui",
    "unlock": "swarmctl.cli.admin.cluster:unlock",
    "unlock-key": "swarmctl.cli.admin.settings:unlock_key",
    "update": "swarmctl.cli.admin.settings:update",
}

_HOST_COMMANDS: Final = frozenset({"daemon", "docker-socket", "lab", "migrate", "process"})
"""The commands that cannot work over SSH."""
_WANTS_HELP: Final = "swarm.wants_help"

_HEADINGS: Final = {
    "Common commands": "deploy compose service stack network node init join migrate doctor ui",
    "Management commands": "secret config image policy",
    "Troubleshooting commands": "info trace connectivity flows endpoints gossip",
    "Cluster commands": "join-token leave update backup restore unlock* ca client-cert rotate-keys",
}

_CONTEXT_SETTINGS: Final = {
    "help_option_names": ["-h", "--help"],
    "show_default": True,
    "max_content_width": 120,
}
INVALID_FLAG: Final = 125

_DOCKER_COMMANDS: Final = frozenset(
    {
        "build",
        "container",
        "context",
        "cp",
        "events",
        "images",
        "inspect",
        "kill",
        "login",
        "logout",
        "plugin",
        "pull",
        "push",
        "restart",
        "start",
        "stats",
        "system",
        "tag",
        "top",
        "version",
        "volume",
    }
)
_DOCKER_OPTIONS: Final = frozenset(
    {
        "--add-host",
        "--cap-add",
        "--cap-drop",
        "--config-from",
        "--config-only",
        "--credential-spec",
        "--details",
        "--device",
        "--driver",
        "--entrypoint",
        "--gpus",
        "--ipv4",
        "--isolation",
        "--mount",
        "--no-resolve",
        "--no-task-ids",
        "--privileged",
        "--restart",
        "--scope",
    }
)


class DockerCommandError(click.UsageError):
    """Raised for a command that exists in ``docker`` but not in ``swarm``."""


class _Root(Group):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the options last, so that the common commands are on the first screen."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in ADVICE and not ctx.resilient_parsing:
            raise click.ClickException(f"No such command {args[0]!r}. {ADVICE[args[0]]}")
        if args[0] in _DOCKER_COMMANDS and not ctx.resilient_parsing:
            ctx.obj = ctx.params["host"]
            raise DockerCommandError(f"No such command {args[0]!r}", ctx)
        ctx.meta[_WANTS_HELP] = args[-1] in {"-h", "--help"} and len(args) <= 3
        return super().resolve_command(ctx, args)


def _print_version(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        from importlib.metadata import version

        click.echo(f"swarm version {version('overswarm')}")
        ctx.exit()


@click.command(
    cls=_Root,
    lazy=_COMMANDS,
    headings=_HEADINGS,
    context_settings=_CONTEXT_SETTINGS,
    epilog="For containers, builds and volumes, use the docker command. The packages install the"
    " manual in /usr/share/doc/overswarm/docs.",
)
@option(
    "--host",
    "Daemon to connect to: ssh://[USER@]HOST[:PORT] or unix:///PATH (default: $SWARM_HOST)",
    metavar="URL",
    envvar="SWARM_HOST",
)
@flag(
    "--version",
    "Print version information and quit",
    callback=_print_version,
    expose_value=False,
    is_eager=True,
)
@click.pass_context
def swarm(ctx: click.Context, host: str | None) -> None:
    """Overswarm runs and connects containers on a cluster of hosts.

    \b
    To get started:
      swarm init              # creates a cluster, and prints the join command
      swarm docker-socket on  # lets plain docker commands manage it
      swarm deploy            # runs the Compose project in this directory
      swarm migrate check     # if you run Docker Swarm today
      swarm lab up            # a trial cluster on this machine
    """  # noqa: D301
    ctx.obj = host
    _require_host(ctx, host)


def _require_host(ctx: click.Context, host: str | None) -> None:
    """Refuse a command that works on its own Linux host, if it would run on a laptop."""
    name = ctx.invoked_subcommand or ""
    if name not in _HOST_COMMANDS or ctx.meta[_WANTS_HELP]:
        return
    if address := address_of(host):
        raise InvalidArgumentError(
            f"'swarm {name}' works only on the host itself: log in with"
            f" '{address.login_command()}' and run it there, or run it here without"
            f" {'--host' if host else 'SWARM_HOST'}"
        )
    if sys.platform != "linux":
        raise HostError(f"'swarm {name}' needs Linux: log in to a Linux host and run it there")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Generate the completion script for SHELL.

    To load it in bash: source <(swarm completion bash)
    """
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None  # noqa: S101  # click knows all three shells
    click.echo(kind(ctx.find_root().command, {}, "swarm", "_SWARM_COMPLETE").source())


def _docker_hint(error: click.UsageError) -> str:
    """Return a hint if the error concerns a command or option that only ``docker`` has."""
    if error.ctx is None:
        return ""
    command = [word for word in error.ctx.command_path.split()[1:] if word != "process"]
    if isinstance(error, click.NoSuchOption) and error.option_name in _DOCKER_OPTIONS:
        if command == ["run"]:
            return " Use 'docker run --network NAME' for this option."
    elif not isinstance(error, DockerCommandError):
        return ""
    remote = address_of(error.ctx.obj)
    address = f"{remote}{RUN_DIR}/{DOCKER_SOCKET}" if remote else Api(error.ctx.obj).address
    arguments = " ".join([*command, "..."])
    return f" Use Docker's client: docker -H {address} {arguments}"


def _usage_hint(error: click.UsageError) -> str:
    if error.ctx is None:
        return ""
    hint = f" See '{error.ctx.command_path} --help'."
    if isinstance(error, click.NoSuchOption) and error.option_name in {"--host", "-H"}:
        return " To select a daemon, put --host first, as in 'swarm --host ADDRESS node ls'."
    if isinstance(error, click.NoSuchOption) and error.ctx.command_path == "swarm service create":
        return f" If it belongs to the service's command, put '--' before the command.{hint}"
    return hint


def _usage_message(error: click.UsageError) -> str:
    message = error.format_message()
    if not message.endswith((".", "?", "?)")):
        message += "."
    return message + (_docker_hint(error) or _usage_hint(error))


def _is_of_compose(error: click.UsageError) -> bool:
    """Return whether an error concerns ``swarm compose``, which has Compose's exit statuses."""
    return error.ctx is not None and error.ctx.command_path.split()[1:2] == ["compose"]


def _compose_advice(error: click.UsageError) -> str:
    """Return what to use in place of a flag that only Docker Compose has."""
    if not (isinstance(error, click.NoSuchOption) and error.ctx and _is_of_compose(error)):
        return ""
    advice = instead_of_flag(error.ctx.command.name or "", error.option_name)
    return advice and f"'{error.ctx.command_path}' has no {error.option_name}: {advice}"


def call(arguments: list[str]) -> int:
    """Run a command and return its exit code. Errors other than click's are left to the caller."""
    try:
        result: Any = swarm.main(args=arguments, prog_name="swarm", standalone_mode=False)
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.UsageError as error:
        print_error(_compose_advice(error) or _usage_message(error))
        if isinstance(error, click.MissingParameter) or _is_of_compose(error):
            return 1
        if isinstance(error, click.NoSuchOption | click.BadOptionUsage | click.BadParameter):
            return INVALID_FLAG
        return 1
    except click.ClickException as error:
        print_error(error.format_message())
        return error.exit_code
    except click.Abort:
        return 130
    return result if isinstance(result, int) else 0
