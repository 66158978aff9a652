"""The input from which a migration decides the kind and the options of Docker's networks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from swarm.settings.interfaces import has_net_admin

__all__ = ["NetworkChoice", "has_net_admin"]


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkChoice:
    """The user's choices, and the facts that only the engine knows. Networks are given by name.

    Attributes:
        bridged, routed: the networks whose kind the user has chosen.
        admins: this host's standalone containers with ``NET_ADMIN``, by network. None if the engine
            was not asked.
        is_final: the decision has been announced, so no other network may become bridged.
        defaults: the options that the engine adds to overlay networks (``default-network-opts``).
    """

    bridged: tuple[str, ...] = ()
    routed: tuple[str, ...] = ()
    admins: Mapping[str, tuple[str, ...]] | None = field(default=None, hash=False)
    is_final: bool = False
    defaults: Mapping[str, str] = field(default_factory=dict, hash=False)
