"""The commands ``swarm process run``, ``exec``, ``ps``, ``logs``, ``stop`` and ``rm``."""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.client import CALL_TIMEOUT, Client
from swarmctl.cli.containers.image_hint import looks_like_image, warn_about_image
from swarmctl.cli.containers.service_hint import pointing_to_services, service_hint
from swarmctl.cli.containers.stream import exit_code_125, run_stream, terminal_size
from swarmctl.cli.parsing.groups import for_each
from swarmctl.cli.parsing.inputs import environment
from swarmctl.cli.parsing.options import (
    COUNT,
    CPUS,
    KEY_VALUE,
    SIZE,
    command_argument,
    flag,
    list_options,
    option,
    pass_client,
    repeatable,
)
from swarmctl.cli.parsing.ports import container_ports, show_container_port
from swarmctl.cli.printing.output import (
    Labels,
    ListOptions,
    columns,
    has_label,
    matches,
    print_warning,
    rfc3339,
    since,
)

START_TIMEOUT: Final = 60
MAX_COMMAND: Final = 30
_COLUMNS: Final = columns(
    "ID",
    "Command",
    "RunningFor",
    "Status",
    "Ports",
    "Networks",
    "Names",
    ID="CONTAINER ID",
    RunningFor="CREATED",
)

_env_option = repeatable("-e, --env", "Set environment variables", "KEY[=VALUE]")
_env_file_option = repeatable("--env-file", "Read environment variables from a file", "FILE")
_interactive_option = flag("-i, --interactive", "Keep STDIN open even if not attached")
_tty_option = flag("-t, --tty", "Allocate a pseudo-TTY")
_containers_argument = click.argument("containers", metavar="CONTAINER...", nargs=-1, required=True)


@click.command(context_settings={"allow_interspersed_args": False})
@flag("-d, --detach", "Run container in background and print container ID")
@option("--name", "Assign a name to the container")
@repeatable("--network, networks", "Connect a container to a network; can be repeated", "NETWORK")
@repeatable("--network-alias, aliases", "Add network-scoped alias for the container", "NAME")
@repeatable("-p, --publish", "Publish a port to the host", "[[ADDRESS:]PORT:]PORT[/PROTOCOL]")
@option("--ip", "IPv4 address on the first network (e.g., 172.30.100.104)")
@option("--ip6", "IPv6 address on the first network (e.g., 2001:db8::33)")
@_env_option
@_env_file_option
@option("-w, --workdir", "Working directory inside the container", default="/")
@option("--hostname", "Container hostname")
@repeatable("-l, --label", "Set metadata on a container", type=KEY_VALUE)
@repeatable("--dns", "Set custom DNS servers", "ADDRESS")
@repeatable("--dns-search", "Set custom DNS search domains", "DOMAIN")
@option("-m, --memory", "Memory limit, such as 512m", type=SIZE)
@option("--cpus", "Number of CPUs, such as 0.5", type=CPUS)
@option("--pids-limit", "Maximum number of processes (0 for no limit)", type=COUNT, default=0)
@repeatable("-v, --volume", "Mount a file or directory of the host", "SOURCE:TARGET[:ro]")
@option("-u, --user", "Username or UID (format: <name|uid>[:<group|gid>])")
@flag("--read-only", "Mount the container's root filesystem as read only")
@_interactive_option
@_tty_option
@flag("--rm, auto_remove", "Automatically remove the container when it exits")
@command_argument
@exit_code_125()
@pass_client
def run(client: Client, argv: tuple[str, ...], **flags: Any) -> int:
    """Run a program of this host in a new container.

    The container has its own writable files, network and hostname. COMMAND is not an image: to run
    one, use 'docker run --network NAME IMAGE'.

    \b
    Example:
      swarm process run -d --name web --network blue -- python3 -m http.server
    """  # noqa: D301
    env = environment(flags["env_file"], flags["env"])
    volumes = (text.split(":") for text in flags["volume"] if ":" in text)  # validated later
    sources = {target: source for source, target, *_ in volumes}
    if looks_like_image(argv[0], env=env, workdir=flags["workdir"], mounts=sources):
        if hint := service_hint(argv[0], "run"):
            print_warning(hint)
        else:
            warn_about_image(argv[0], "docker run", argv)
    request = local_pb2.CreateContainerRequest(
        name=flags["name"],
        argv=argv,
        env=env,
        cwd=flags["workdir"],
        hostname=flags["hostname"],
        tty=flags["tty"],
        stdin_open=flags["interactive"],
        auto_remove=flags["auto_remove"],
        networks=_networks(flags),
        labels=dict(flags["label"]),
        dns=flags["dns"],
        dns_search=flags["dns_search"],
        publish=[port for text in flags["publish"] for port in container_ports(text)],
        user=flags["user"],
        read_only=flags["read_only"],
        mounts=map(volume, flags["volume"]),
        limits=types_pb2.Resources(memory_bytes=flags["memory"], nano_cpus=flags["cpus"]),
        pids_limit=flags["pids_limit"],
    )
    created = client.local.CreateContainer(request)

    def start() -> None:
        client.local.StartContainer(
            local_pb2.StartContainerRequest(container=created.id), timeout=START_TIMEOUT
        )

    if flags["detach"]:
        start()
        click.echo(created.id)
        return 0
    rows, columns = terminal_size()
    first = local_pb2.StreamOpen(
        container=created.id,
        tty=flags["tty"],
        stdin_open=flags["interactive"],
        rows=rows,
        columns=columns,
    )
    return run_stream(client.local.AttachContainer, first, on_attached=start)


def volume(text: str) -> specs_pb2.Mount:
    """Parse ``SOURCE:TARGET[:ro|rw]``, the value of ``--volume``.

    Raises:
        click.BadParameter: the value is invalid.
    """
    source, _, rest = text.partition(":")
    if source.startswith("."):
        source = str(Path(source).absolute())
    target, _, mode = rest.partition(":")
    if not source.startswith("/") or not target.startswith("/") or mode not in {"", "ro", "rw"}:
        raise click.BadParameter(
            f"{text!r} is not SOURCE:TARGET[:ro] with two absolute paths", param_hint="--volume"
        )
    return specs_pb2.Mount(
        type=specs_pb2.MOUNT_TYPE_BIND, source=source, target=target, read_only=mode == "ro"
    )


def _networks(flags: dict[str, Any]) -> list[local_pb2.EndpointSettings]:
    networks = [
        local_pb2.EndpointSettings(network=name, aliases=flags["aliases"])
        for name in flags["networks"]
    ]
    if networks:
        networks[0].ipv4 = flags["ip"]
        networks[0].ipv6 = flags["ip6"]
    elif flags["ip"] or flags["ip6"] or flags["aliases"]:
        raise click.BadParameter("addresses and aliases require --network", param_hint="--ip")
    return networks


def exec_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that ``exec`` and ``service exec`` share."""
    for add in (
        _tty_option,
        _interactive_option,
        option("-u, --user", "Username or UID (format: <name|uid>[:<group|gid>])"),
        option("-w, --workdir", "Working directory inside the container"),
        _env_file_option,
        _env_option,
    ):
        command = add(command)
    return command


@click.command("exec", context_settings={"allow_interspersed_args": False})
@exec_options
@click.argument("container")
@command_argument
@exit_code_125()
@pass_client
def exec_(
    client: Client,
    container: str,
    argv: tuple[str, ...],
    env: tuple[str, ...],
    env_file: tuple[str, ...],
    workdir: str,
    user: str,
    interactive: bool,
    tty: bool,
) -> int:
    """Execute a command in a running container."""
    rows, columns = terminal_size()
    first = local_pb2.StreamOpen(
        container=container,
        argv=argv,
        cwd=workdir,
        user=user,
        tty=tty,
        stdin_open=interactive,
        env=environment(env_file, env),
        rows=rows,
        columns=columns,
    )
    with pointing_to_services(container, "exec"):
        return run_stream(client.local.ExecContainer, first)


@click.command(context_settings={"allow_extra_args": True})
@flag("-a, --all, show_all", "Show all containers (default shows just running)")
@list_options(
    "id", "label", "name", "network", "status", no_trunc=True, quiet="Only display container IDs"
)
@pass_client
def ps(client: Client, show_all: bool, options: ListOptions) -> None:
    """List the containers without an image."""
    ctx = click.get_current_context()
    if ctx.args:
        ctx.fail(
            service_hint(ctx.args[0], "ps") or f"Got unexpected extra argument ({ctx.args[0]})"
        )
    request = local_pb2.ListContainersRequest(all=show_all or "status" in options.filters)
    rows = [
        _row(container, options)
        for container in client.local.ListContainers(request).containers
        if matches(options.filters, _filter_tests(container))
    ]
    options.print(rows, _COLUMNS)


def _state(container: local_pb2.Container) -> str:
    return local_pb2.ContainerState.Name(container.state).removeprefix("CONTAINER_STATE_").lower()


def _filter_tests(container: local_pb2.Container) -> dict[str, Any]:
    networks = {endpoint.network_name for endpoint in container.endpoints}
    networks |= {endpoint.network_id for endpoint in container.endpoints}
    return {
        "id": container.id.startswith,
        "label": has_label(container.labels),
        "name": lambda text: text in container.name,
        "network": networks.__contains__,
        "status": lambda text: text == _state(container),
    }


def _row(container: local_pb2.Container, options: ListOptions) -> dict[str, Any]:
    command = shlex.join(container.argv)
    if not options.no_trunc and len(command) > MAX_COMMAND:
        command = command[: MAX_COMMAND - 1] + "…"
    created = container.created_at.ToNanoseconds()
    networks = []
    for endpoint in container.endpoints:
        addresses = ", ".join(address.split("/")[0] for address in endpoint.addresses)
        networks.append(f"{endpoint.network_name} ({addresses})")
    return {
        "ID": options.id(container.id),
        "Command": f'"{command}"',
        "RunningFor": f"{since(created)} ago",
        "CreatedAt": rfc3339(created),
        "Status": _status(container),
        "State": _state(container),
        "Ports": ", ".join(sorted(map(show_container_port, container.published))),
        "Networks": ", ".join(networks),
        "Names": container.name,
        "Labels": Labels(container.labels),
    }


def _status(container: local_pb2.Container) -> str:
    if container.state == local_pb2.CONTAINER_STATE_RUNNING:
        return f"Up {since(container.started_at.ToNanoseconds())}"
    if container.state == local_pb2.CONTAINER_STATE_EXITED:
        return f"Exited ({container.exit_code}) {since(container.finished_at.ToNanoseconds())} ago"
    return _state(container).capitalize()


@click.command()
@click.argument("container")
@flag("-f, --follow", "Follow log output")
@pass_client
def logs(client: Client, container: str, follow: bool) -> None:
    """Fetch the logs of a container."""
    request = local_pb2.LogsContainerRequest(container=container, follow=follow)
    with pointing_to_services(container, "logs"):
        for part in client.local.LogsContainer(request):
            output = sys.stdout if part.WhichOneof("kind") == "stdout" else sys.stderr
            output.buffer.write(part.stdout or part.stderr)
            output.flush()


@click.command()
@_containers_argument
@option("-s, --signal, name", "Signal to send to the container", default="TERM")
@option(
    "-t, --timeout",
    "Seconds to wait before killing the container",
    type=float,
    default=10.0,
    metavar="SECONDS",
)
@pass_client
def stop(client: Client, containers: tuple[str, ...], name: str, timeout: float) -> int:
    """Stop one or more running containers."""
    number = _signal_number(name)

    def stop_one(container: str) -> None:
        request = local_pb2.StopContainerRequest(container=container, signal=number, grace=timeout)
        with pointing_to_services(container, "stop"):
            client.local.StopContainer(request, timeout=timeout + CALL_TIMEOUT)

    return for_each(containers, stop_one)


def _signal_number(text: str) -> int:
    name = text.upper().removeprefix("SIG")
    if name.isdigit():
        return int(name)
    try:
        return signal.Signals[f"SIG{name}"].value
    except KeyError as error:
        raise click.BadParameter(f"invalid signal {text!r}", param_hint="--signal") from error


@click.command()
@_containers_argument
@flag("-f, --force", "Force the removal of a running container (uses SIGKILL)")
@pass_client
def rm(client: Client, containers: tuple[str, ...], force: bool) -> int:
    """Remove one or more containers."""

    def remove(container: str) -> None:
        client.local.RemoveContainer(
            local_pb2.RemoveContainerRequest(container=container, force=force)
        )

    return for_each(containers, remove)
