"""The ``swarm image`` commands."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import click

from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.images.reference import Reference, parse
from swarm.util.sizes import show_size
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import flag, list_options, option, pass_client
from swarmctl.cli.printing.output import ListOptions, columns, print_warning, since
from swarmctl.cli.printing.progress import ProgressLine

if TYPE_CHECKING:
    from swarm.client import Client
    from swarmctl.images import Push

LOG_SECONDS: Final = 5.0
"""Interval between the progress lines of one step, if standard error is not a terminal."""

MIN_ID_PREFIX: Final = 4
"""Length of the shortest accepted ID prefix. A name such as ``db`` must not match an ID."""

_COLUMNS: Final = columns(
    "Name", "ID", "Architecture", "Size", "Pushed", "Copies", "Services", "Projects"
)


@click.group(cls=Group)
def image() -> None:
    """Manage images that the managers store in place of a registry."""


@image.command()
@click.argument("source", metavar="IMAGE")
@option("--name", "Name in the reference (default: the image's repository)", metavar="NAME")
@option("--platform", "Push this part of a multi-platform image", metavar="OS/ARCH[/VARIANT]")
@flag("-q, --quiet", "Suppress progress output")
@pass_client
def push(client: Client, source: str, name: str, platform: str, quiet: bool) -> None:
    """Copy an image from this manager's engine to all managers.

    Prints a reference that any service can use as its image.
    """
    from swarmctl.images import Push  # loads gRPC

    click.echo(await_push(Push(client, source, name=name, platform=platform), quiet=quiet))


def await_push(begun: Push, *, quiet: bool = False) -> str:
    """Wait for a push and return its reference. Progress and warnings go to standard error."""
    if quiet:
        pushed = begun.wait()
    else:
        with _TransferLine() as line:
            pushed = begun.wait(line.show)
    for warning in pushed.warnings:
        print_warning(warning)
    return pushed.reference


class _TransferLine(ProgressLine):
    """Shows a step with its byte counts."""

    _last_step = ""
    _due = 0.0

    def show(self, step: str, done: int, total: int) -> None:
        if step == self._last_step and time.monotonic() < self._due and not sys.stderr.isatty():
            return
        self._last_step = step
        self._due = time.monotonic() + LOG_SECONDS
        if total:
            step += f": {show_size(done)} of {show_size(total)}"
        elif done:
            step += f": {show_size(done)}"
        self.step(step)


@image.command()
@list_options(no_trunc=True, quiet="Only display references")
@pass_client
def ls(client: Client, options: ListOptions) -> None:
    """List images, and the managers that have a copy."""
    from swarm.api.overswarm.v1.images_pb2 import ListImagesRequest

    response = client.images.ListImages(ListImagesRequest())
    rows = []
    for item in sorted(response.images, key=lambda item: -item.pushed_at):
        reference = parse(item.reference)
        managers = ", ".join(item.managers)
        count = f"{len(item.managers)}/{response.manager_count}"
        rows.append(
            {
                "Name": reference.name,
                "ID": options.id(reference.digest),
                "Reference": item.reference,
                "Architecture": reference.architecture,
                "Size": show_size(item.size) if managers else "",
                "Pushed": f"{since(item.pushed_at)} ago" if managers else "",
                "Copies": f"{count} ({managers or 'missing'})",
                "Managers": managers,
                "Services": ", ".join(item.services),
                "Projects": ", ".join(item.projects),
            }
        )
    options.print(rows, _COLUMNS, key="Reference")
    for warning in response.warnings:
        print_warning(warning)


@image.command()
@click.argument("names", metavar="IMAGE...", nargs=-1, required=True)
@pass_client
def rm(client: Client, names: tuple[str, ...]) -> int:
    """Remove unused images from the managers, by reference, name or ID."""
    from swarm.api.overswarm.v1.images_pb2 import ImageRequest, ListImagesRequest

    response = client.images.ListImages(ListImagesRequest())
    references = [parse(item.reference) for item in response.images]
    for warning in response.warnings:
        print_warning(warning)

    def remove(name: str) -> None:
        request = ImageRequest(reference=str(resolve(name, references)))
        for project in client.images.RemoveImage(request).projects:
            print_warning(f"project {project} can no longer return to the releases that use {name}")

    return for_each(names, remove)


def resolve(text: str, references: Sequence[Reference]) -> Reference:
    """Return the only image with this reference, name or ID prefix."""
    matches = [item for item in references if text in {str(item), item.name}]
    prefix = text.removeprefix("sha256:")
    if not matches and len(prefix) >= MIN_ID_PREFIX:
        matches = [item for item in references if item.digest.startswith(prefix)]
    if not matches:
        raise NotFoundError(f"no such image on the managers: {text}")
    if len(matches) > 1:
        raise InvalidArgumentError(
            f"{text} matches {len(matches)} images: use a reference from 'swarm image ls --quiet'"
        )
    return matches[0]
