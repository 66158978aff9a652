"""The driver options that overlay networks have. Like Docker, managers also store others."""

from __future__ import annotations

from typing import Final

from swarm.contract import ENCRYPTED_OPTION, LAYER2_OPTION, MTU_OPTION, VNI_OPTION
from swarm.settings.network_options import OPTIONS

OVERLAY_OPTIONS: Final = (ENCRYPTED_OPTION, MTU_OPTION, VNI_OPTION, LAYER2_OPTION, "dsr", *OPTIONS)
"""``dsr`` makes Docker engines keep the address of a service's client, which our nodes always do."""

WINDOWS_OPTIONS: Final = "com.docker.network.windowsshim."
"""Prefix of the options that Docker engines on Windows read."""

SERIAL_OPTION: Final = "com.docker.network.ipam.serial"
"""The only IPAM option: addresses are allocated in order, which is always so in a swarm."""


def is_overlay_option(key: str) -> bool:
    return key in OVERLAY_OPTIONS or key.startswith(WINDOWS_OPTIONS)
