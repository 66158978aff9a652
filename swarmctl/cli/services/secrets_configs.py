"""The ``swarm secret`` and ``swarm config`` commands, which share one implementation."""

from __future__ import annotations

import base64
from typing import Any, BinaryIO, Final

import click

from swarm.contract import UPDATABLE_LABEL
from swarm.errors import InvalidArgumentError
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import (
    KEY_VALUE,
    flag,
    format_option,
    list_options,
    option,
    pass_api,
    repeatable,
)
from swarmctl.cli.printing.output import (
    Labels,
    ListOptions,
    Row,
    columns,
    harmless,
    print_objects,
    print_properties,
    since,
    timestamp,
)
from swarmctl.text import go_time, natural

MAX_FILE: Final = 1 << 20
"""Maximum number of bytes read for a secret or config. The managers enforce the exact limits."""

_UPDATABLE: Final = {UPDATABLE_LABEL: "true"}


def _group(kind: str) -> Group:
    group = Group(name=kind, help=f"Manage {kind}s.")
    names_argument = click.argument("names", metavar=f"{kind.upper()}...", nargs=-1, required=True)
    updatable_option = flag("--updatable", f"Allow later changes of the {kind}'s content")

    @group.command(
        help=(
            f"Create a {kind} from a file, or from standard input if FILE is '-'.\n\n"
            "The content is stored byte for byte."
        )
    )
    @click.argument("name", metavar=kind.upper())
    @click.argument("file", type=click.File("rb"))
    @repeatable("-l, --label", f"Add a label to the {kind}", type=KEY_VALUE)
    @option("--template-driver", "Expand the content as a template for each task", metavar="golang")
    @updatable_option
    @pass_api
    def create(
        api: Api, name: str, file: BinaryIO, label: Any, template_driver: str, updatable: bool
    ) -> None:
        labels = dict(label)
        if updatable:
            labels.update(_UPDATABLE)
        spec = {"Name": name, "Labels": labels, "Data": _read(file, kind)}
        if template_driver:
            spec["Templating"] = {"Name": template_driver}
        click.echo(api.call("POST", f"/{kind}s/create", spec)["ID"])

    @group.command(
        help=f"Replace the content of an updatable {kind}, and update the services that use it."
    )
    @click.argument("name", metavar=kind.upper())
    @click.argument("file", type=click.File("rb"))
    @updatable_option
    @pass_api
    def update(api: Api, name: str, file: BinaryIO, updatable: bool) -> None:
        data = _read(file, kind)
        if not data:  # the API would keep the old content
            raise InvalidArgumentError(f"{file.name} is empty, which a {kind} cannot be")
        item = api.get(path(f"{kind}s", name))
        if updatable:
            item["Spec"]["Labels"] |= _UPDATABLE
        target = path(f"{kind}s", item["ID"], "update", version=item["Version"]["Index"])
        api.call("POST", target, item["Spec"] | {"Data": data})
        click.echo(name)

    @group.command(help=f"List {kind}s.")
    @list_options("id", "label", "name", "names")
    @pass_api
    def ls(api: Api, options: ListOptions) -> None:
        items = api.get(path(f"{kind}s", filters=options.filters))
        rows = sorted(map(_row, items), key=lambda row: natural(row["Name"]))
        names = ["ID", "Name", "Driver", "CreatedAt", "UpdatedAt"]
        if kind != "secret":
            names.remove("Driver")
        options.print(rows, columns(*names, CreatedAt="CREATED", UpdatedAt="UPDATED"))

    @group.command(help=f"Display detailed information on one or more {kind}s.")
    @names_argument
    @format_option
    @flag("--pretty", "Print the information in a human-friendly format")
    @pass_api
    def inspect(api: Api, names: tuple[str, ...], form: str, pretty: bool) -> None:
        items = [api.get(path(f"{kind}s", name)) for name in names]
        if not pretty:
            print_objects(items, form=form, kind=kind.title())
            return
        for item in items:
            _print_pretty(item)

    @group.command(help=f"Remove one or more {kind}s.")
    @names_argument
    @pass_api
    def rm(api: Api, names: tuple[str, ...]) -> int:
        return for_each(names, lambda name: api.call("DELETE", path(f"{kind}s", name)))

    return group


def _read(file: BinaryIO, kind: str) -> str:
    data = file.read(MAX_FILE + 1)
    if len(data) > MAX_FILE:
        raise InvalidArgumentError(
            f"{file.name} is too large for a {kind}: put it in an image or a volume"
        )
    return base64.b64encode(data).decode()


def _row(item: Row) -> Row:
    spec = item["Spec"]
    return {
        "ID": item["ID"],
        "Name": spec["Name"],
        "Driver": spec.get("Driver", {}).get("Name", ""),
        "Labels": Labels(spec["Labels"]),
        **{key: f"{since(timestamp(item[key]))} ago" for key in ("CreatedAt", "UpdatedAt")},
    }


def _print_pretty(item: Row) -> None:
    spec = item["Spec"]
    print_properties(
        [
            ("ID", item["ID"]),
            ("Name", spec["Name"]),
            *(("Label", f"{key}={value}") for key, value in spec["Labels"].items()),
            ("Created at", go_time(item["CreatedAt"])),
            ("Updated at", go_time(item["UpdatedAt"])),
        ]
    )
    if data := base64.b64decode(spec.get("Data") or ""):
        click.echo(f"Data:\n{harmless(data).decode(errors='replace')}")


secret: Final = _group("secret")
config: Final = _group("config")
