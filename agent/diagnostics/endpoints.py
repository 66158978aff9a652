"""Describes this node's endpoints, and chooses those from which the doctor tests a server."""

from __future__ import annotations

import ipaddress
import zlib
from collections.abc import Collection, Iterable, Iterator

from agent.networks import Attachment, LocalNetwork
from agent.networks.attachment import Exposure
from agent.networks.local import LocalNetworks
from swarm.errors import InvalidArgumentError
from swarm.reports.facts import ClientFacts, EndpointFacts, ServerAddress
from swarm.settings.policy import Mode
from swarm.util.ip import IPAddress


def parse_address(text: str) -> IPAddress:
    """Parse an address in a query, or raise InvalidArgumentError."""
    try:
        return ipaddress.ip_address(text)
    except ValueError as error:
        raise InvalidArgumentError(f"{text[:50]!r} is not an IP address") from error


def describe_endpoint(local: LocalNetworks, attachment: Attachment) -> EndpointFacts:
    service = attachment.service
    return EndpointFacts(
        endpoint_id=attachment.endpoint_id,
        container_id=attachment.shown_id,
        container=attachment.shown_name,
        network_id=attachment.network_id,
        network=local.by_id[attachment.network_id].name,
        addresses=tuple(map(str, attachment.ips)),
        mac=attachment.mac,
        vtep=str(local.vtep),
        service="" if service is None else service.service_name,
        virtual_ips=() if service is None else service.virtual_ips,
        interface=attachment.interface,
    )


def find_clients(
    local: LocalNetworks, servers: Iterable[ServerAddress], preferred: Collection[str]
) -> Iterator[ClientFacts]:
    """Yield a container for each server that may connect to it.

    The choice is the same each time, so that a repeated test takes the same path. Containers whose
    IDs are in ``preferred`` come first, even if others have started since.
    """
    backends: dict[str, dict[IPAddress, str]] = {}
    for server in servers:
        network = local.by_id.get(server.network_id)
        if network is None:
            yield ClientFacts()
            continue
        if network.id not in backends:
            rows = network.endpoints.rows.values()
            serving = (row for row in rows if not row.record.service_disabled)
            backends[network.id] = {row.ip: row.record.service_id for row in serving}
        yield _find_client(local, network, server, backends[network.id], preferred)


def _find_client(
    local: LocalNetworks,
    network: LocalNetwork,
    server: ServerAddress,
    backends: dict[IPAddress, str],
    preferred: Collection[str],
) -> ClientFacts:
    address = parse_address(server.address)

    def rank(client: Attachment) -> tuple[bool, bool, int]:
        is_replica = client.service is not None and client.service.service_id == backends.get(
            address
        )
        spread = zlib.crc32(f"{client.endpoint_id} {address}".encode())
        return client.shown_id not in preferred, is_replica, spread

    is_refused = False
    for client in sorted(network.attachments.values(), key=rank):
        is_connected = network.exposure(client.endpoint_id) is Exposure.FULL
        if not (is_connected and client.is_identified) or address in client.ips:
            continue
        source = next((ip for ip in client.ips if ip.version == address.version), None)
        if source is None:
            continue
        policy = local.policy.explain(network.id, source, address, server.port, server.protocol)
        if policy is not None and policy.mode == Mode.ENFORCE:
            is_allowed = policy.ping if server.protocol == "icmp" else bool(policy.rule)
            if not is_allowed:
                is_refused = True
                continue
        return ClientFacts(
            endpoint=describe_endpoint(local, client),
            has_policy=policy is not None,
            is_backend=address in backends,
        )
    return ClientFacts(is_refused=is_refused, has_policy=is_refused, is_backend=address in backends)
