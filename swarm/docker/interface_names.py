"""The two names of an interface that our driver renames for a user."""

from __future__ import annotations

from typing import Final

NAME_OPTION: Final = "com.docker.network.endpoint.ifname"
"""Driver option that sets the interface name (``interface_name`` in Compose).

Docker 28 applies it only to its built-in drivers.
"""


def temporary_prefix(endpoint_id: str) -> str:
    """Return the name by which dockerd knows such an interface, without its final number."""
    return f"ov{endpoint_id[:10]}-"
