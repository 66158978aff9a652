"""The ``swarm service create`` and ``swarm service update`` commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import click

from swarm.errors import NotFoundError, SwarmError
from swarm.images.reference import PREFIX
from swarmctl.cli.api import Api, path
from swarmctl.cli.containers.image_hint import looks_like_image, warn_about_image
from swarmctl.cli.parsing.help import SectionedCommand
from swarmctl.cli.parsing.inputs import variable
from swarmctl.cli.parsing.options import (
    COUNT,
    KEY_VALUE,
    add_options,
    option,
    pass_api,
    repeatable,
    switch,
)
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.services.addressing import addressing_options
from swarmctl.cli.services.allowlist_flags import client_options
from swarmctl.cli.services.commands import print_warnings, send_update
from swarmctl.cli.services.device_flags import device_options
from swarmctl.cli.services.flags import COLLECTIONS, SETTINGS
from swarmctl.cli.services.label_flags import label_options
from swarmctl.cli.services.policy_flags import policy_options
from swarmctl.cli.services.spec import MODES, Flags, is_given, new_spec, update_spec
from swarmctl.cli.services.values import Json, words
from swarmctl.cli.services.wait import wait_options, wait_until_converged

_LOCAL_NETWORKS: Final = frozenset({"host", "bridge"})
_HEADINGS: Final = {
    "Service": (
        "name image no-resolve-image args mode replicas label* with-registry-auth force rollback"
        " detach quiet"
    ),
    "Container": "env* entrypoint workdir hostname container-label* init tty stop-* log-*",
    "Published ports": "publish* clients*",
    "Networking": "network* endpoint-mode vip slot-address* srv* discovery dns* host*",
    "Load balancing": "affinity prefer weight grace",
    "Network policy": "allow* outbound*",
    "Storage": "mount* sticky secret* config*",
    "Placement": "constraint* placement-pref* replicas-max-per-node",
    "Resources": (
        "limit-* reserve-* memory-swap* generic-resource* device* ulimit* oom-score-adj sysctl*"
    ),
    "Health and restarts": "health-* no-healthcheck restart-*",
    "Updates and rollbacks": "update-* rollback-*",
    "Jobs": "schedule* max-concurrent",
    "Security": "user group* read-only cap-* privileged",
}


def _options(*, for_update: bool) -> list[Any]:
    """Return the option decorators that ``create`` and ``update`` share."""
    default_note = "" if for_update else " (default 1)"
    options = [
        option("--replicas", "Number of tasks" + default_note, type=COUNT),
        option("--max-concurrent", "Number of a job's tasks that run at a time", type=COUNT),
        *_collection_options(for_update=for_update),
        *label_options(),
        *device_options(for_update=for_update),
        *client_options(for_update=for_update),
        *policy_options(for_update=for_update),
        *addressing_options(for_update=for_update),
        *_setting_options(),
        repeatable("--log-opt", "Logging driver option", type=KEY_VALUE),
        repeatable("--cap-add", "Add a Linux capability", "NAME"),
        repeatable("--cap-drop", "Drop a Linux capability", "NAME"),
        switch("--no-healthcheck", "Disable the HEALTHCHECK of the image"),
        switch("--with-registry-auth", "Send your registry credentials to the nodes"),
        switch("--no-resolve-image", "Do not pin the image's tag to its present digest"),
    ]
    return options[::-1]


def _setting_options() -> Iterator[Any]:
    for setting in SETTINGS:
        if setting.type is bool:
            yield switch(setting.names, setting.help)
        else:
            yield option(setting.names, setting.help, type=setting.type, metavar=setting.metavar)


def _collection_options(*, for_update: bool) -> Iterator[Any]:
    for collection in COLLECTIONS:
        name = collection.names.split()[-1]
        noun = collection.noun
        note = collection.note
        metavar = collection.metavar
        if for_update:
            yield repeatable(f"{name}-add", f"Add or update {noun}{note}", metavar)
            yield repeatable(f"{name}-rm", f"Remove {noun}", collection.removed_by or metavar)
        else:
            yield repeatable(collection.names, f"Add {noun}{note}", metavar)


@click.command(cls=SectionedCommand, headings=_HEADINGS)
@click.argument("command", metavar="[--] [COMMAND [ARG...]]", nargs=-1)
@option("--name", "Service name (default: the name of the command or image)")
@option("--image", "Image to run")
@option("--mode", "Service mode", type=click.Choice(list(MODES)), default="replicated")
@repeatable("--env-file", "Read environment variables from a file", "FILE")
@add_options(_options(for_update=False))
@wait_options
@pass_api
def create(api: Api, command: tuple[str, ...], wait: bool, quiet: bool, **values: Any) -> None:
    """Create a new service.

    Unlike 'docker service create', this takes the image as --image, and COMMAND replaces the
    image's command. Without --image, COMMAND is a program that is installed on the nodes.

    \b
    Examples:
      swarm service create --name web --replicas 3 -p 8080:80 --image nginx
      swarm service create --name files -p 8000:8000 -- python3 -m http.server
    """  # noqa: D301
    flags = _by_option(values)
    may_be_image = not flags["--image"] and _warn_if_image(api, command, flags)
    spec = new_spec(command, flags, partial(_resolve, api))
    credentials = _credentials(spec, flags)
    with _pinned_image(api, spec, flags, credentials):
        answer = api.call("POST", "/services/create", spec, credentials)
    print_warnings(answer)
    service_id = answer["ID"]
    if may_be_image:
        print_warning(
            "the service was created anyway, because other nodes may have the program."
            f" If you meant the image, first run 'swarm service rm {spec['Name']}'"
        )
    click.echo(service_id)
    if wait:
        wait_until_converged(api, service_id, quiet=quiet)


def _warn_if_image(api: Api, command: Sequence[str], flags: Flags) -> bool:
    """Warn and return True if the command of a service without an image looks like an image."""
    if not command:
        return False
    program, *arguments = command
    env = map(variable, flags["--env"])
    if not looks_like_image(program, env=env, workdir=flags["--workdir"] or "/", host=api.host):
        return False
    rest = ["--", *arguments] if arguments else []
    warn_about_image(program, "swarm service create", ["--image", program, *rest])
    return True


@click.command(cls=SectionedCommand, headings=_HEADINGS)
@click.argument("name", metavar="SERVICE")
@option("--image", "Image to run", callback=lambda _ctx, _param, image: image or None)
@option(
    "--args",
    "Arguments of the image, or the whole command of a service without one",
    type=words,
    metavar="COMMAND",
)
@switch("--force", "Replace the tasks even if nothing has changed")
@switch("--rollback", "Roll back to the previous spec")
@add_options(_options(for_update=True))
@wait_options
@pass_api
def update(
    api: Api, name: str, rollback: bool | None, wait: bool, quiet: bool, **values: Any
) -> None:
    """Update a service.

    Without options, it resumes a paused update, or runs a job again.

    \b
    Example:
      swarm service update --image nginx:1.28 --update-order start-first web
    """  # noqa: D301
    flags = _by_option(values)
    if rollback:
        for option_name, value in flags.items():
            if is_given(value):
                raise click.UsageError(f"{option_name} cannot be combined with --rollback")
        send_update(api, api.get(path("services", name)), rollback="previous")
    else:
        _update(api, name, flags)
    click.echo(name)
    if wait:
        wait_until_converged(api, name, quiet=quiet, is_rollback=bool(rollback))


@retry_if_changed
def _update(api: Api, name: str, flags: Flags) -> None:
    service = api.get(path("services", name))
    update_spec(service["Spec"], flags, partial(_resolve, api))
    credentials = _credentials(service["Spec"], flags)
    with _pinned_image(api, service["Spec"], flags, credentials):
        send_update(api, service, credentials, registryAuthFrom="spec")


@contextmanager
def _pinned_image(
    api: Api, spec: Json, flags: Flags, credentials: Mapping[str, str]
) -> Iterator[None]:
    """Add the digest to the tag of ``--image``, so that no later task runs another version.

    If the registry does not answer, that is reported once the enclosed request has succeeded.
    """
    image = flags["--image"]
    problem = None
    if image and not (flags["--no-resolve-image"] or "@" in image or image.startswith(PREFIX)):
        from swarmctl.cli.services.registry import look_up

        try:
            found = look_up(api, image, credentials.get("X-Registry-Auth", ""))
        except SwarmError as error:
            problem = error
        else:
            digest = found["Descriptor"]["digest"]
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = f"{image}@{digest}"
    yield
    if problem:
        print_warning(
            f"cannot find {image} in its registry ({problem}), so its tasks may run different"
            " versions: add --with-registry-auth if it is private, or use 'swarm image push'"
        )


def _by_option(values: dict[str, Any]) -> Flags:
    return {f"--{name.replace('_', '-')}": value for name, value in values.items()}


def _resolve(api: Api, kind: str, name: str) -> str:
    """Return the ID of a network, secret or config."""
    try:
        item = api.get(path(f"{kind}s", name, scope="swarm"))
    except NotFoundError:
        if kind == "network" and name in _LOCAL_NETWORKS:  # the API resolves these names
            return name
        raise
    return str(item.get("ID") or item["Id"])


def _credentials(spec: Json, flags: Flags) -> dict[str, str]:
    """Return the header for ``--with-registry-auth``."""
    if not flags["--with-registry-auth"]:
        return {}
    from swarmctl.cli.services.registry import registry_auth, registry_of

    container = spec["TaskTemplate"].get("ContainerSpec")
    if container is None:
        raise click.UsageError(
            "--with-registry-auth applies only to services that were created with --image"
        )
    if encoded := registry_auth(container["Image"]):
        return {"X-Registry-Auth": encoded}
    registry = registry_of(container["Image"])
    click.echo(f"Warning: no credentials for {registry}; run 'docker login' first", err=True)
    return {}
