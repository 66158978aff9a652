"""The driver options of overlay networks. As in Docker, unknown options are stored too."""

from __future__ import annotations

from typing import Final

from swarm.contract import ENCRYPTED_OPTION, LAYER2_OPTION, MTU_OPTION, VNI_OPTION
from swarm.settings.network_options import OPTIONS

OVERLAY_OPTIONS: Final = (ENCRYPTED_OPTION, MTU_OPTION, VNI_OPTION, LAYER2_OPTION, "dsr", *OPTIONS)
"""The recognized driver options of overlay networks.

``dsr`` makes Docker engines preserve the client's source address, which our nodes always do.
"""

WINDOWS_OPTIONS: Final = "com.docker.network.windowsshim."
"""Prefix of the options that Docker engines on Windows read."""

SERIAL_OPTION: Final = "com.docker.network.ipam.serial"
"""The only recognized IPAM option. It requests sequential allocation, which a swarm always uses."""


def is_overlay_option(key: str) -> bool:
    return key in OVERLAY_OPTIONS or key.startswith(WINDOWS_OPTIONS)
