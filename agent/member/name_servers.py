"""Keeps the upstream name servers of running containers in step with the host's, which DHCP and VPNs change."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from agent.dns.resolvconf import name_servers
from agent.networks import Networks
from agent.watched import next_poll
from swarm.errors import SwarmError

POLL_SECONDS: Final = 1.0
"""The file is often a link to one that is replaced, which inotify does not follow."""

log = structlog.get_logger(component="member")


async def follow_name_servers(current: Callable[[], Networks | None]) -> None:
    """Run until cancelled; ``current`` returns the node's networks while they run."""
    known = name_servers()
    while True:
        await next_poll(POLL_SECONDS)
        networks = current()
        if networks is None or (found := name_servers()) in {known, ()}:  # (): being rewritten
            continue
        known = found
        log.info("name_servers.changed", servers=found)
        for container_id in {each.container_id for each in networks.attachments()}:
            if current() is not networks:  # the next ones read the file themselves
                break
            try:
                await networks.refresh_dns(container_id)
            except SwarmError as error:
                log.warning("dns.unchanged", container=container_id[:12], reason=str(error))
