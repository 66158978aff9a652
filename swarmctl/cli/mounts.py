"""The values of ``--mount`` and ``--volume``, such as ``type=bind,source=/srv,target=/data,readonly``.

Source: docker/cli ``opts/mount.go``.
"""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Final

import click

from swarm.api.docker.swarmkit import specs_pb2
from swarmctl.cli.options import SIZE

_TYPES: Final = {
    "bind": specs_pb2.MOUNT_TYPE_BIND,
    "volume": specs_pb2.MOUNT_TYPE_VOLUME,
    "tmpfs": specs_pb2.MOUNT_TYPE_TMPFS,
}
_PROPAGATIONS: Final = ("rprivate", "private", "rshared", "shared", "rslave", "slave")
_BOOLEANS: Final = {"": True, "true": True, "1": True, "false": False, "0": False}


def mount(text: str) -> specs_pb2.Mount:
    """Parse a mount.

    Raises:
        click.BadParameter: it is invalid.
    """
    result = specs_pb2.Mount(type=specs_pb2.MOUNT_TYPE_VOLUME)
    try:
        for field in next(csv.reader([text])):
            key, _, value = field.partition("=")
            _set(result, key.strip().lower(), value)
    except (ValueError, KeyError, StopIteration, click.BadParameter) as error:
        raise _invalid(text, f"invalid field {error}") from error
    if not result.target:
        raise _invalid(text, "target is required")
    if result.type == specs_pb2.MOUNT_TYPE_BIND and not result.source.startswith("/"):
        raise _invalid(text, "the source of a bind mount is an absolute path")
    if result.type == specs_pb2.MOUNT_TYPE_TMPFS and result.source:
        raise _invalid(text, "a tmpfs mount has no source")
    return result


def volume(text: str) -> specs_pb2.Mount:
    """Parse ``SOURCE:TARGET[:ro|rw]``, the value of ``--volume``.

    Raises:
        click.BadParameter: it is invalid.
    """
    source, _, rest = text.partition(":")
    if source.startswith("."):
        source = str(Path(source).absolute())
    target, _, mode = rest.partition(":")
    if not source.startswith("/") or not target.startswith("/") or mode not in {"", "ro", "rw"}:
        raise click.BadParameter(
            f"{text!r} is not SOURCE:TARGET[:ro], both absolute paths", param_hint="--volume"
        )
    return specs_pb2.Mount(
        type=specs_pb2.MOUNT_TYPE_BIND, source=source, target=target, read_only=mode == "ro"
    )


def _set(result: specs_pb2.Mount, key: str, value: str) -> None:
    match key:
        case "type":
            result.type = _TYPES[value.lower()]
        case "source" | "src":
            result.source = value
        case "target" | "dst" | "destination":
            result.target = value
        case "readonly" | "ro":
            result.read_only = _BOOLEANS[value]
        case "bind-propagation":
            result.bind_options.propagation = specs_pb2.MountPropagation.Value(
                f"MOUNT_PROPAGATION_{_PROPAGATIONS[_PROPAGATIONS.index(value)].upper()}"
            )
        case "bind-nonrecursive":
            result.bind_options.non_recursive = _BOOLEANS[value]
        case "volume-nocopy":
            result.volume_options.no_copy = _BOOLEANS[value]
        case "volume-driver":
            result.volume_options.driver_config.name = value
        case "volume-label" | "volume-opt":
            name, _, content = value.partition("=")
            options = result.volume_options
            (options.labels if key == "volume-label" else options.driver_config.options)[name] = (
                content
            )
        case "tmpfs-size":
            result.tmpfs_options.size_bytes = SIZE.convert(value, None, None)
        case "tmpfs-mode":
            result.tmpfs_options.mode = int(value, 8)
        case _:
            raise KeyError(key)


def _invalid(text: str, reason: str) -> click.BadParameter:
    return click.BadParameter(f"{text!r}: {reason}", param_hint="--mount")
