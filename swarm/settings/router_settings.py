"""Lists the settings that keep a network from being bridged, for use in advice."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from swarm.settings import policy
from swarm.settings.network_options import FLOATING_OPTION, MULTICAST_OPTION, ROUTES_OPTION

_OPTIONS: Final = (MULTICAST_OPTION, FLOATING_OPTION, ROUTES_OPTION)


def router_settings(options: Mapping[str, str], labels: Mapping[str, str]) -> list[str]:
    """Describe each of a network's driver options and labels that a bridged network refuses."""
    settings = [f"option {key}" for key in _OPTIONS if key in options]
    has_rules = any(key.startswith(f"{policy.ALLOW}.") for key in labels)
    if has_rules or policy.mode_of(labels) is not policy.Mode.OPEN:
        settings.append("policy")
    return settings
