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
"""A string is always the id of a network, and stands for its router."""
Place: TypeAlias = RouterOrHost | ContainerNetns
