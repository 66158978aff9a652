"""Names the additional copies that a Docker engine has of an overlay network.

Docker accepts a fixed address only in the subnets that a network had when it was created, and
cannot replace a network that has running containers. So a network that gains a subnet gets another
copy with all of its subnets. All copies lead to the same overlay network.
"""

from __future__ import annotations

import re
from typing import Final

ENGINE_DRIVER: Final = "overswarm"
"""The driver of all copies of overlay networks."""

_SUFFIX: Final = re.compile(r"\.subnets-[0-9]+$")


def copy_name(name: str, subnets: int) -> str:
    """Return the name of the additional copy of a network that has this number of subnets."""
    return f"{name}.subnets-{subnets}"


def original_name(name: str) -> str:
    """Return the name of the network that a copy stands for."""
    return _SUFFIX.sub("", name)


def name_is_taken(name: str) -> str:
    """Return the error for a local network that is to get the name of a copy."""
    return (
        f"network with name {name} already exists in the swarm: give yours another name, or, to"
        " join the swarm's, declare it as 'external: true' in the Compose file"
    )
