"""Derives the settings of a container's DNS server from its endpoints."""

from __future__ import annotations

import functools

from agent.dns.resolvconf import copied_name_servers, name_servers
from agent.dns.service import DnsService
from agent.networks.attachment import AttachRequest, NetnsOwner
from agent.networks.local import LocalNetworks
from agent.networks.records import limited_interface
from swarm.linux.netns import netns_exists


class ContainerDns:
    """Starts, updates and stops the DNS servers. The caller holds the container's lock."""

    def __init__(self, dns: DnsService, local: LocalNetworks) -> None:
        self._dns = dns
        self._local = local

    async def start(self, request: AttachRequest) -> None:
        """Start the server of a container that is not on any network yet."""
        if not self._local.attachments(request.container_id):
            replaces = _replaced_servers(request.owner)
            await self._dns.serve(
                request.container_id, request.netns, networks=(), upstreams=(), replaces=replaces
            )

    async def update(self, container_id: str) -> None:
        """Serve the names of the container's networks, or stop the server if it has none."""
        attachments = self._local.attachments(container_id)
        if not attachments:
            await self._dns.stop(container_id)
            return
        first, interface = attachments[0], limited_interface(attachments)
        if first.waiting and not netns_exists(first.netns):
            return  # older engines create the namespace after they have connected it
        has_route = any(other.default_route or other.owner.is_foreign for other in attachments)
        gate = self._local.policy.gate
        await self._dns.serve(
            container_id,
            first.netns,
            networks=tuple(attachment.network_id for attachment in attachments),
            upstreams=(first.upstreams or name_servers()) if has_route else (),
            replaces=_replaced_servers(first.owner),
            admit=functools.partial(gate.admit, interface) if interface else None,
        )


def _replaced_servers(owner: NetnsOwner) -> tuple[str, ...]:
    """Return the name servers that a runtime lists beside ours, which must give the same answers.

    Docker lists none: its own server queries them, from the container's namespace.
    """
    return copied_name_servers() if owner is NetnsOwner.OTHER else ()
