"""Works out what Docker's DNS server would do with a container's queries, so that we can skip it.

Queries must reach the same servers from the same network namespace, so that firewalls and the
servers' access lists see no difference. In case of doubt, Docker's server stays in the path.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from agent.dns import resolvconf
from agent.dns.bypass import Bypass, DirectServer
from agent.engines.adapter import PING_SECONDS
from agent.engines.docker import INSPECT_SECONDS, Docker
from agent.engines.plugin import NAME
from swarm.docker import process
from swarm.docker.containers import InspectedContainer, endpoints_of
from swarm.errors import SwarmError
from swarm.util.disk import on_disk

_MAX_SERVERS: Final = 3  # Docker ignores further ones.
_HOST_NAMESPACE_API: Final = (1, 48)
"""API version of Docker 28, the first to query all of the host's name servers from the host."""

log = structlog.get_logger(component="engines")


async def find_bypass(docker: Docker, container_id: str) -> Bypass | None:
    """Inspect a container, and return how its queries can skip Docker's DNS server, if at all."""
    try:
        path = f"/containers/{container_id}/json"
        container: InspectedContainer = await docker.api.call("GET", path, timeout=INSPECT_SECONDS)
        networks = []
        for endpoint in endpoints_of(container).values():
            networks.append(await docker.api.call("GET", f"/networks/{endpoint['NetworkID']}"))
        if any(network["Driver"] != NAME for network in networks):
            return None  # Containers on Docker's own networks can have any name as an alias.
        if all(network["Internal"] for network in networks):
            return Bypass((), ())
        configured = container["HostConfig"]["Dns"]
        inherited: Sequence[str] = ()
        if not configured:
            configured, inherited = await on_disk(_default_servers, docker.path)
        servers = direct_servers(configured, inherited, docker.version.api)
        return Bypass(servers, _engine_suffixes(container))
    except (SwarmError, OSError, LookupError, TypeError, ValueError, AttributeError) as error:
        log.info("dns.bypass.unavailable", container=container_id, reason=str(error))
        return None


def direct_servers(
    configured: Sequence[str], inherited: Sequence[str], api: tuple[int, ...]
) -> tuple[DirectServer, ...]:
    """Return the servers that Docker forwards to, or none if that is not certain.

    Args:
        configured: the container's ``--dns``, or else dockerd's.
        inherited: the servers in the host's resolv.conf.
        api: the engine's API version.
    """
    is_recent = api >= _HOST_NAMESPACE_API
    servers = []
    for address in (configured or inherited)[:_MAX_SERVERS]:
        ip = ip_address(address)
        if ip.version == 6 and (ip.is_link_local or not is_recent):
            return ()
        if ip.is_unspecified or (configured and ip.is_loopback):
            return ()
        from_host = not configured and (is_recent or ip.is_loopback)
        servers.append(DirectServer(str(ip), from_host))
    return tuple(servers)


def _default_servers(socket_path: Path) -> tuple[Sequence[str], Sequence[str]]:
    """Return the name servers in dockerd's configuration, and those in its resolv.conf."""
    proc = Path(f"/proc/{process.answering_process(socket_path, PING_SECONDS)}")
    inherited: Sequence[str] = ()
    if "resolv-conf" not in process.startup_settings(proc):
        inherited = resolvconf.name_servers(proc / "root/etc/resolv.conf")
    return process.name_servers(proc), inherited


def _engine_suffixes(container: InspectedContainer) -> tuple[str, ...]:
    """Return the domains in which Docker might know a name that our name table lacks.

    They include the container's own names, which Docker knows before the container is healthy.
    """
    domains = {"in-addr.arpa", "ip6.arpa", container["Name"].removeprefix("/")}
    for network_name, endpoint in endpoints_of(container).items():
        domains.add(network_name)
        domains.update(endpoint.get("Aliases") or (), endpoint.get("DNSNames") or ())
        for link in endpoint.get("Links") or ():  # NAME:ALIAS or /NAME:/CONTAINER/ALIAS
            domains.add(link.replace(":", "/").rpartition("/")[2])
    return tuple(f".{domain.strip('.').lower()}" for domain in domains)
