"""Recognises the interfaces of container engines and hypervisors by their default names."""

from __future__ import annotations

import re
from typing import Final

DOCKER_BRIDGE: Final = re.compile(r"br-[0-9a-f]{12}|docker_gwbridge|docker\d+")
"""The full names of bridges that Docker creates."""

ENGINE_BRIDGE: Final = re.compile(rf"{DOCKER_BRIDGE.pattern}|((cni-)?podman|cni)\d+")
"""The full names of bridges that Docker, Podman and CNI plugins create."""

_OTHER_GUEST_INTERFACE: Final = re.compile(
    r"veth[0-9a-f]{7,8}|virbr\d+|ovmesh0|ovesp0|gw[0-9a-f]{12}"
)


def is_guest_interface(name: str) -> bool:
    """Return whether an interface leads to local containers or VMs instead of other hosts.

    The whole name must match, because uplinks have similar names, such as ``br-lan`` or ``gw0``.
    """
    return bool(ENGINE_BRIDGE.fullmatch(name) or _OTHER_GUEST_INTERFACE.fullmatch(name))
