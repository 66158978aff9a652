"""The driver and options that a mount asks for. An engine applies them only to a new volume."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit.specs_pb2 import Mount


class VolumeDriver(NamedTuple):
    name: str
    options: Mapping[str, str]


PLAIN: Final = VolumeDriver("local", {})
"""What a mount without a driver or options gets."""


def driver_of(mount: Mount) -> VolumeDriver:
    config = mount.volume_options.driver_config
    return VolumeDriver(config.name.removesuffix(":latest") or PLAIN.name, dict(config.options))
