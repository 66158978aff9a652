"""Derives the settings of a container's DNS server from its endpoints."""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Sequence

from agent.dns.redirect import ON_OVERLAY
from agent.dns.resolvconf import HostNameServers
from agent.dns.service import DnsService
from agent.networks.attachment import Attachment, AttachRequest, NetnsOwner, links_of, service_id_of
from agent.networks.local import LocalNetworks
from agent.networks.records import limited_interface
from swarm.linux.netns import netns_exists


class ContainerDns:
    """Starts, updates and stops the DNS servers. The caller holds the container's lock."""

    def __init__(self, dns: DnsService, local: LocalNetworks) -> None:
        self.service = dns
        self.host_servers = HostNameServers()
        self._local = local

    async def start(self, request: AttachRequest) -> None:
        """Start the DNS server of a container that is not on any network yet."""
        if not self._local.attachments(request.container_id):
            if request.owner is NetnsOwner.OTHER:
                await self.host_servers.read_copied()
            replaces = self._replaced_servers(request.owner)
            await self.service.serve(
                request.container_id, request.netns, networks=(), upstreams=(), replaces=replaces
            )

    async def update(self, container_id: str) -> None:
        """Serve the names of the container's networks, or stop the server if it has none."""
        container_id, *other_ids = self._ids_of(container_id)
        for other_id in other_ids:
            await self.service.stop(other_id)
        overlays = self._local.attachments(container_id)
        lans = self._local.lans
        on_lans = (
            lans.in_sandbox(overlays[0].sandbox) if overlays else lans.attachments(container_id)
        )
        attachments = [*overlays, *on_lans]
        if not attachments:
            await self.service.stop(container_id)
            return
        first = attachments[0]
        interface = limited_interface(attachments)
        if first.waiting and not netns_exists(first.netns):
            return  # Older engines create the namespace only after connecting it.
        gate = self._local.policy.gate
        await self.service.serve(
            container_id,
            first.netns,
            networks=self._search_order(attachments),
            upstreams=self._upstreams(overlays) if overlays else first.upstreams,
            replaces=self._replaced_servers(first.owner),
            admit=functools.partial(gate.admit, interface) if interface else None,
            service_id=service_id_of(attachments),
            links=links_of(attachments),
            awaits_links=any(own.links is None for own in attachments),
        )

    def _ids_of(self, container_id: str) -> list[str]:
        """Return the IDs under which a container has endpoints, that of its DNS server first.

        Its overlay endpoints have a placeholder if the engine was too busy to tell the real ID.
        """
        on_lans = self._local.lans.attachments()
        if not on_lans:
            return [container_id]
        everything = [*self._local.attachments(), *on_lans]
        sandboxes = {own.sandbox for own in everything if own.container_id == container_id}
        if sandboxes.isdisjoint(own.sandbox for own in on_lans):
            return [container_id]
        ids = (own.container_id for own in everything if own.sandbox in sandboxes)
        return list(dict.fromkeys(ids))

    def _search_order(self, attachments: Sequence[Attachment]) -> tuple[str, ...]:
        """Return the ids of a container's networks in DNS lookup order.

        Docker connects networks in random order, and sorts them in libnetwork's ``Endpoint.Less``.
        """

        def rank(attachment: Attachment) -> tuple[int, bool, str]:
            local = self._local.by_id.get(attachment.network_id)
            spec = (local or self._local.lans.by_id[attachment.network_id]).network.spec
            return -attachment.priority, spec.internal, spec.annotations.name

        if any(own.service or own.owner is NetnsOwner.DOCKER for own in attachments):
            attachments = sorted(attachments, key=rank)
        return tuple(attachment.network_id for attachment in attachments)

    def _upstreams(self, attachments: Sequence[Attachment]) -> tuple[str, ...]:
        """Return a container's upstream DNS servers.

        Servers on its overlay networks are marked, because they are only reachable from its
        namespace.
        """
        has_route = any(own.default_route or own.owner.is_foreign for own in attachments)
        upstreams = []
        source = next((own for own in attachments if own.is_overflow), attachments[0])
        for server in source.upstreams:
            if any(self._leads_to(attachment, server) for attachment in attachments):
                upstreams.append(ON_OVERLAY + server)
            elif has_route:
                upstreams.append(server)
        return tuple(upstreams) or (self.host_servers.own if has_route else ())

    def _leads_to(self, attachment: Attachment, server: str) -> bool:
        """Return whether a DNS server is on an endpoint's network or behind its gateways."""
        try:
            ip = ipaddress.ip_address(server)
        except ValueError:
            return False  # It includes a port, which no engine accepts.
        network = self._local.by_id[attachment.network_id]
        routes = (route.prefix for route in network.overlay.options.routes)
        is_routed = any(ip in prefix for prefix in routes if prefix.prefixlen)
        is_inside = is_routed or network.overlay.subnet_of(ip) is not None
        return is_inside and not (network.ingress or ip.is_loopback)

    def _replaced_servers(self, owner: NetnsOwner) -> tuple[str, ...]:
        """Return the other name servers in a container's resolv.conf, which we intercept.

        They must give the same answers as the agent's server.

        Docker lists none: its own server queries them, from the container's namespace.
        """
        return self.host_servers.copied if owner is NetnsOwner.OTHER else ()
