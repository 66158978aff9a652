"""Says whether a firewall that has dropped a test packet may admit others. This module does no I/O.

Both functions take the text of an nftables table. When in doubt, they return True.
"""

from __future__ import annotations

import re
from typing import Final

from agent.dataplane.names import OUTBOUND_PREFIX
from swarm.contract import MESH_DEVICE
from swarm.reports.overlaps import GATEWAY_BRIDGE

_CLIENTS: Final = re.compile(r"saddr|\bset\b|limit|recent|geoip")
_INNER_DEVICE: Final = (
    rf'"(?:docker0|{GATEWAY_BRIDGE}|br-[0-9a-f]{{12}}|{MESH_DEVICE}|{OUTBOUND_PREFIX}\*)"'
)
_OUTER_ARRIVAL: Final = re.compile(rf"\biif\w*+(?! (?:!= )?{_INNER_DEVICE})")
_OTHER_CONDITIONS: Final = re.compile(r"daddr|mark|ipsec|secpath|\bxt match (?!.conntrack)")


def selects_clients(table: str) -> bool:
    """Return whether a table's verdict can depend on who the client is."""
    return bool(_CLIENTS.search(table))


def selects_paths(table: str, dropping_rule: str) -> bool:
    """Return whether a host's table may admit a port on another interface or at another address.

    The rules that Docker and the daemon write for their own devices do not count.
    """
    if "dport" not in dropping_rule or _OUTER_ARRIVAL.search(table):
        return True
    others = (line for line in table.splitlines() if not re.search(_INNER_DEVICE, line))
    return any(map(_OTHER_CONDITIONS.search, (dropping_rule, *others)))
