"""The questions by which a node lists and removes a project's volumes. See ``volumes.proto``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

MAX_REMOVED: Final = 100
"""Maximum number of volumes in one removal."""

REMOVAL_SECONDS: Final = 25.0
"""How long a node has to answer a removal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectVolumesQuestion:
    project: str = ""
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectVolume:
    name: str = ""
    project: str = ""
    is_shared: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeRemoval:
    project: str = ""
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RemainingVolume:
    name: str = ""
    reason: str = ""
    service: str = ""
