"""Whether a command accepts connections yet.

A backend that is announced before its first ``listen()`` would refuse connections.
"""

from __future__ import annotations

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.sockets import listeners
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns


def listening_versions(netns: str) -> set[int]:
    """Return the IP versions in which anything but a name server listens in a namespace. Call it in a worker thread."""
    try:
        with in_netns(netns):
            found = [each.ip for each in listeners() if str(each.ip) != NAME_SERVER]
    except (SwarmError, OSError):
        return set()
    reachable = [ip for ip in found if not ip.is_loopback]
    return {ip.version for ip in reachable or found}
