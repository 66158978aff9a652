"""Parses ``--mount`` values, such as ``type=bind,source=/srv,target=/data,readonly``.

Source: docker/cli ``opts/mount.go``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from swarmctl.cli.parsing.options import BOOLEANS, SIZE, csv_fields, put

_PROPAGATIONS: Final = ("rprivate", "private", "rshared", "shared", "rslave", "slave")


def _boolean(text: str) -> bool:
    return BOOLEANS[text.lower() or "true"]


def _one_of(*choices: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(text)
        return text.lower()

    return parse


_FIELDS: Final[dict[str, tuple[str, Callable[[str], Any]]]] = {
    "type": ("Type", _one_of("bind", "volume", "tmpfs")),
    **dict.fromkeys(("source", "src"), ("Source", str)),
    **dict.fromkeys(("target", "dst", "destination"), ("Target", str)),
    **dict.fromkeys(("readonly", "ro"), ("ReadOnly", _boolean)),
    "bind-propagation": ("BindOptions.Propagation", _one_of(*_PROPAGATIONS)),
    "bind-nonrecursive": ("BindOptions.NonRecursive", _boolean),
    "volume-nocopy": ("VolumeOptions.NoCopy", _boolean),
    "volume-subpath": ("VolumeOptions.Subpath", str),
    "volume-driver": ("VolumeOptions.DriverConfig.Name", str),
    "tmpfs-size": ("TmpfsOptions.SizeBytes", lambda text: SIZE.convert(text, None, None)),
    "tmpfs-mode": ("TmpfsOptions.Mode", lambda text: int(text, 8)),
}
_MAPS: Final = {
    "volume-label": ("VolumeOptions", "Labels"),
    "volume-opt": ("VolumeOptions", "DriverConfig", "Options"),
}


def mount(text: str) -> dict[str, Any]:
    """Parse a ``--mount`` value into a Docker API mount object.

    Raises:
        click.BadParameter: the value is invalid.
    """
    result: dict[str, Any] = {"Type": "volume"}
    for key, value in csv_fields(text):
        if key in _MAPS:
            name, _, content = value.partition("=")
            put(result, (*_MAPS[key], name), content)
        elif key in _FIELDS:
            field, parse = _FIELDS[key]
            try:
                put(result, field.split("."), parse(value))
            except (ValueError, KeyError, click.BadParameter) as error:
                raise _invalid(text, f"invalid value {value!r} for {key}") from error
        else:
            raise _invalid(text, f"unknown field {key!r}")
    kind = result["Type"]
    source = result.get("Source", "")
    if not result.get("Target"):
        raise _invalid(text, "target is required")
    if kind == "bind" and not source.startswith(("/", "{{")):
        raise _invalid(text, "the source of a bind mount must be an absolute path")
    if kind == "tmpfs" and source:
        raise _invalid(text, "a tmpfs mount takes no source")
    for other in ("bind", "volume", "tmpfs"):
        if other != kind and result.pop(f"{other.title()}Options", None):
            raise _invalid(text, f"a {kind} mount takes no {other}-* options")
    return result


def _invalid(text: str, reason: str) -> click.BadParameter:
    return click.BadParameter(f"{text!r}: {reason}", param_hint="--mount")
