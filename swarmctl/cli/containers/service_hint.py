"""Points to ``swarm compose`` where a service's name is given for that of a container."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import click
import grpc

from swarm.errors import NotFoundError, SwarmError
from swarmctl.cli.api import Api
from swarmctl.cli.stacks import by_project


def service_hint(name: str, command: str) -> str:
    """Return the command to use if ``name`` is a service's full or short name, or else nothing."""
    try:
        services = Api(click.get_current_context().obj).get("/services")
    except SwarmError:  # as on a worker
        return ""
    commands = [
        f"'swarm compose -p {project} {command} {key}'"
        for project, own in sorted(by_project(services).items())
        for key, service in own.items()
        if name in {key, service["Spec"]["Name"]}
    ]
    if not commands and any(service["Spec"]["Name"] == name for service in services):
        words = f"scale {name}=0" if command == "stop" else f"{command} {name}"
        commands.append(f"'swarm service {words}'")
    return f"{name} is a service: use {' or '.join(commands)}" if commands else ""


@contextlib.contextmanager
def pointing_to_services(name: str, command: str) -> Iterator[None]:
    """Add the hint to the error for an unknown container."""
    try:
        yield
    except (NotFoundError, grpc.RpcError) as error:  # Errors of streams are not translated yet.
        is_unknown = isinstance(error, NotFoundError) or error.code() is grpc.StatusCode.NOT_FOUND
        if is_unknown and (hint := service_hint(name, command)):
            raise NotFoundError(f"no such container: {name}; {hint}") from error
        raise
