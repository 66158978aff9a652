"""Parsers that convert service options to Docker API values.

They raise :class:`click.BadParameter` for invalid input.
"""

from __future__ import annotations

import re
from typing import Any, Final

import click

from swarmctl.cli.parsing.options import csv_fields

Json = dict[str, Any]

_NODE_KEY: Final = re.compile(
    r"node\.(id|hostname|ip|role|platform\.(os|arch))|(node|engine)\.labels\.[^=]+", re.IGNORECASE
)
_FILE_FIELDS: Final = frozenset({"source", "src", "target", "uid", "gid", "mode"})


def words(text: str) -> list[str]:
    """Split a command line as a shell does."""
    import shlex

    try:
        return shlex.split(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r}: {str(error).lower()}") from error


def host(text: str) -> str:
    """Convert ``HOST:IP`` or ``HOST=IP`` to a line of a hosts file."""
    separator = "=" if "=" in text else ":"
    name, _, rest = text.partition(separator)
    if not name or not rest:
        raise click.BadParameter(f"{text!r} is not HOST:IP")
    target = rest if rest == "host-gateway" else address(rest.strip("[]"))
    return f"{target} {name}"


def address(text: str) -> str:
    import ipaddress

    try:
        ipaddress.ip_address(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is not an IP address") from error
    return text


def ulimit(text: str) -> Json:
    name, _, limits = text.partition("=")
    soft, _, hard = limits.partition(":")
    try:
        return {"Name": name, "Soft": int(soft), "Hard": int(hard or soft)}
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is not NAME=SOFT[:HARD]") from error


def constraint(text: str) -> str:
    match = re.fullmatch(r"(?>\s*(\S+?)\s*[=!]=)\s*\S.*", text)
    if match is None:
        raise click.BadParameter(f"{text!r} is not of the form key==value or key!=value")
    if not _NODE_KEY.fullmatch(match[1]):
        raise click.BadParameter(
            f"{text!r} has the unknown key {match[1]}: use a key such as node.role or"
            " node.labels.NAME"
        )
    return text


def preference(text: str) -> Json:
    strategy, _, key = text.partition("=")
    if strategy != "spread" or not _NODE_KEY.fullmatch(key):
        raise click.BadParameter(f"{text!r} is not spread=KEY with a key like node.labels.zone")
    return {"Spread": {"SpreadDescriptor": key}}


def generic_resource(text: str) -> Json:
    kind, _, count = text.partition("=")
    if not kind or not (count.isascii() and count.isdecimal()):
        raise click.BadParameter(f"{text!r} is not KIND=COUNT, such as gpu=1")
    return {"DiscreteResourceSpec": {"Kind": kind, "Value": int(count)}}


def network(text: str) -> Json:
    """Parse ``NAME`` or ``name=NAME,alias=ALIAS,driver-opt=KEY=VALUE``."""
    if "=" not in text:
        return {"Target": text}
    result: Json = {}
    for key, value in csv_fields(text):
        if key == "name":
            result["Target"] = value
        elif key == "alias":
            result.setdefault("Aliases", []).append(value)
        elif key == "driver-opt":
            name, _, content = value.partition("=")
            result.setdefault("DriverOpts", {})[name] = content
        else:
            raise click.BadParameter(f"{key!r} is not name=, alias= or driver-opt=")
    if not result.get("Target"):
        raise click.BadParameter(f"{text!r} has no name=")
    return result


def file_reference(kind: str, text: str) -> Json:
    """Parse a ``--secret`` or ``--config`` value, where ``kind`` is ``Secret`` or ``Config``.

    The syntax is ``NAME`` or ``source=NAME,target=PATH,uid=N,gid=N,mode=OCTAL``.
    """
    fields = dict(csv_fields(text)) if "=" in text else {"source": text}
    if unknown := fields.keys() - _FILE_FIELDS:
        raise click.BadParameter(f"{min(unknown)!r} is not source=, target=, uid=, gid= or mode=")
    name = fields.get("source") or fields.get("src")
    mode = fields.get("mode", "444")
    if not name:
        raise click.BadParameter(f"{text!r} has no source=")
    if not re.fullmatch("0?[0-7]{1,4}", mode):
        raise click.BadParameter(f"{mode!r} is not an octal file mode such as 0400")
    file = {
        "Name": fields.get("target") or name,
        "UID": fields.get("uid", "0"),
        "GID": fields.get("gid", "0"),
        "Mode": int(mode, 8),
    }
    return {"File": file, f"{kind}Name": name}
