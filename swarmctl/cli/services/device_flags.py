"""Service options for devices and privileged mode, which are stored as labels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from swarm.settings import devices
from swarmctl.cli.parsing.options import repeatable, switch


def device_options(*, for_update: bool) -> list[Any]:
    """Return the option decorators for ``--device`` and ``--privileged``."""
    name = "--device-add" if for_update else "--device"
    text = f"Add a device of the node (label {devices.DEVICES})"
    options: list[Any] = [repeatable(name, text, "PATH[:TARGET][:rwm]")]
    if for_update:
        options.append(repeatable("--device-rm", "Remove a device", "PATH"))
    text = f"Give the tasks all privileges on their node (label {devices.PRIVILEGED})"
    options.append(switch("--privileged", text))
    return options


def edit_devices(spec: dict[str, Any], flags: Mapping[str, Any], suffix: str) -> None:
    """Store the device options in a spec's labels. ``suffix`` is ``-add`` for an update."""
    added = flags.get(f"--device{suffix}", ())
    removed = flags.get("--device-rm", ())
    if not added and not removed and flags["--privileged"] is None:
        return
    labels = spec["Labels"] = spec.get("Labels") or {}
    if flags["--privileged"]:
        labels[devices.PRIVILEGED] = "true"
    elif flags["--privileged"] is False:
        labels.pop(devices.PRIVILEGED, None)
    current = devices.parse_devices(labels.pop(devices.DEVICES, ""))
    for path in removed:
        kept = tuple(
            device for device in current if path not in {device.source, device.target, str(device)}
        )
        if kept == current:
            raise click.BadParameter(f"the service has no device {path}", param_hint="--device-rm")
        current = kept
    new = devices.parse_devices(",".join(added))
    by_target = {device.target: device for device in (*current, *new)}
    if by_target:
        labels[devices.DEVICES] = devices.format_devices(by_target.values())
