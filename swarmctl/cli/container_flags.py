"""The options of ``swarm service create`` that describe a container, with docker's names and syntax."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

import click

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.model import Driver
from swarmctl.cli.mounts import mount
from swarmctl.cli.options import COUNT, CPUS, DURATION, KEY_VALUE, SIZE, option
from swarmctl.cli.registry import registry_auth

CommandT = TypeVar("CommandT", bound=Callable[..., Any])

_FLAG: Final = {"is_flag": True}
_LIST: Final = {"multiple": True}

_FOR_ALL: Final[tuple[tuple[str, str, dict[str, Any]], ...]] = (
    ("--limit-memory", "Limit memory, such as 512m", {"type": SIZE}),
    ("--limit-cpu", "Limit CPUs, such as 0.5", {"type": CPUS}),
    ("--limit-pids", "Limit maximum number of processes", {"type": COUNT}),
    ("--reserve-memory", "Reserve memory on the node", {"type": SIZE}),
    ("--reserve-cpu", "Reserve CPUs on the node", {"type": CPUS}),
    ("-u, --user", "Username or UID (format: <name|uid>[:<group|gid>])", {}),
    ("--read-only", "Mount the container's root filesystem as read only", _FLAG),
    ("--mount", "Attach a filesystem mount", {**_LIST, "metavar": "type=bind,source=PATH,target=PATH,..."}),
)  # fmt: skip
_FOR_IMAGES: Final[tuple[tuple[str, str, dict[str, Any]], ...]] = (
    ("--entrypoint", "Overwrite the default ENTRYPOINT of the image", {"metavar": "COMMAND"}),
    ("--health-cmd", "Command to run to check health", {"metavar": "COMMAND"}),
    ("--health-interval", "Time between running the check (default 30s)", {"type": DURATION}),
    ("--health-timeout", "Maximum time to allow one check to run (default 30s)", {"type": DURATION}),
    ("--health-start-period", "Start period before failures count", {"type": DURATION}),
    ("--health-retries", "Consecutive failures needed to report unhealthy (default 3)", {"type": COUNT}),
    ("--no-healthcheck", "Disable any container-specified HEALTHCHECK", _FLAG),
    ("--stop-signal", "Signal to stop the container", {"metavar": "SIGNAL"}),
    ("--stop-grace-period", "Time to wait before force killing a container (default 10s)", {"type": DURATION}),
    ("--init", "Use an init inside each service container", _FLAG),
    ("-t, --tty", "Allocate a pseudo-TTY", _FLAG),
    ("--group", "Set one or more supplementary user groups for the container", _LIST),
    ("--container-label", "Container labels", {**_LIST, "type": KEY_VALUE}),
    ("--host", "Set one or more custom host-to-IP mappings", {**_LIST, "metavar": "HOST:IP"}),
    ("--dns-search", "Set custom DNS search domains", _LIST),
    ("--dns-option", "Set DNS options", _LIST),
    ("--cap-add", "Add Linux capabilities", _LIST),
    ("--cap-drop", "Drop Linux capabilities", _LIST),
    ("--sysctl", "Sysctl options", {**_LIST, "type": KEY_VALUE}),
    ("--ulimit", "Ulimit options", {**_LIST, "metavar": "NAME=SOFT[:HARD]"}),
    ("--log-driver", "Logging driver for service", {}),
    ("--log-opt", "Logging driver options", {**_LIST, "type": KEY_VALUE}),
    ("--with-registry-auth", "Send registry authentication details to swarm agents", _FLAG),
)  # fmt: skip


def container_flags(command: CommandT) -> CommandT:
    """Add the options to a command."""
    for names, text, settings in reversed((*_FOR_ALL, *_FOR_IMAGES)):
        command = option(names, text, **settings)(command)
    return command


def refuse_image_flags(flags: Mapping[str, Any]) -> None:
    """Check the options of a service that runs a command.

    Raises:
        click.UsageError: one of them is for images only.
    """
    for names, _, _ in _FOR_IMAGES:
        name = names.split(", ")[-1]
        if flags[name.lstrip("-").replace("-", "_")] not in {None, "", (), False}:
            raise click.UsageError(f"{name} needs --image")


def resources(flags: Mapping[str, Any]) -> bytes | None:
    """Return the limits and reservations of a task; None without any."""
    needs = types_pb2.ResourceRequirements()
    for prefix, name in (("limit", "limits"), ("reserve", "reservations")):
        memory, cpus = flags[f"{prefix}_memory"] or 0, flags[f"{prefix}_cpu"] or 0
        if memory or cpus:
            getattr(needs, name).MergeFrom(types_pb2.Resources(memory_bytes=memory, nano_cpus=cpus))
    return needs.SerializeToString(deterministic=True) or None


def log_driver(flags: Mapping[str, Any]) -> Driver | None:
    name = flags["log_driver"]
    return Driver(name=name, options=dict(flags["log_opt"])) if name else None


def container(
    image: str, args: tuple[str, ...], flags: Mapping[str, Any]
) -> specs_pb2.ContainerSpec:
    """Return the container of a service with an image.

    Raises:
        click.BadParameter: a value is invalid.
        HostError: the login for the registry cannot be read.
    """
    spec = specs_pb2.ContainerSpec(
        image=image,
        command=shlex.split(flags["entrypoint"]),
        args=args,
        dir=flags["workdir"],
        user=flags["user"],
        groups=flags["group"],
        labels=dict(flags["container_label"]),
        mounts=map(mount, flags["mount"]),
        tty=flags["tty"],
        read_only=flags["read_only"],
        stop_signal=flags["stop_signal"],
        hosts=map(_host, flags["host"]),
        pids_limit=flags["limit_pids"] or 0,
        sysctls=dict(flags["sysctl"]),
        capability_add=map(str.upper, flags["cap_add"]),
        capability_drop=map(str.upper, flags["cap_drop"]),
        ulimits=map(_ulimit, flags["ulimit"]),
    )
    if flags["init"]:
        spec.init.value = True
    if flags["stop_grace_period"] is not None:
        spec.stop_grace_period.FromNanoseconds(flags["stop_grace_period"])
    if flags["dns_search"] or flags["dns_option"]:
        spec.dns_config.search.extend(flags["dns_search"])
        spec.dns_config.options.extend(flags["dns_option"])
    if flags["with_registry_auth"]:
        spec.pull_options.registry_auth = registry_auth(image)
    _set_health_check(spec, flags)
    return spec


def _set_health_check(spec: specs_pb2.ContainerSpec, flags: Mapping[str, Any]) -> None:
    names = ("interval", "timeout", "start_period")
    given = {name: flags[f"health_{name}"] for name in names if flags[f"health_{name}"] is not None}
    command, retries = flags["health_cmd"], flags["health_retries"]
    if flags["no_healthcheck"]:
        if command or retries or given:
            raise click.UsageError("--no-healthcheck conflicts with --health-* options")
        spec.healthcheck.test.append("NONE")
        return
    if command:
        spec.healthcheck.test.extend(("CMD-SHELL", command))
    if retries:
        spec.healthcheck.retries = retries
    for name, nanoseconds in given.items():
        getattr(spec.healthcheck, name).FromNanoseconds(nanoseconds)


def _host(text: str) -> str:
    """Convert ``HOST:IP`` to the form of a hosts file."""
    name, colon, address = text.partition(":")
    if not name or not colon or not address:
        raise click.BadParameter(f"{text!r} is not HOST:IP", param_hint="--host")
    return f"{address} {name}"


def _ulimit(text: str) -> specs_pb2.Ulimit:
    name, _, limits = text.partition("=")
    soft, _, hard = limits.partition(":")
    try:
        return specs_pb2.Ulimit(name=name, soft=int(soft), hard=int(hard or soft))
    except ValueError as error:
        raise click.BadParameter(
            f"{text!r} is not NAME=SOFT[:HARD]", param_hint="--ulimit"
        ) from error
