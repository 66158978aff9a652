"""The network namespaces in which the agent keeps nftables tables."""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple, TypeAlias


class Host(Enum):
    HOST = "host"


class ContainerNetns(NamedTuple):
    path: str


HOST: Final = Host.HOST
RouterOrHost: TypeAlias = str | Host
"""The host's namespace, or a router's namespace identified by its network's id."""
Place: TypeAlias = RouterOrHost | ContainerNetns
