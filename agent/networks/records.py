"""Builds the gossip records of an endpoint. This module does no I/O.

Each endpoint has a record in two tables: where it is (``overlay_peer_table``) and what it is called
(``endpoint_table``). A record has a single address, so the IPv6 address of a dual-stack endpoint
has records of its own, under a second key. To a Docker engine they look like those of another
endpoint.

Source: libnetwork ``agent.proto``, ``drivers/overlay/overlay.proto``.
"""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
from collections.abc import Iterable, Mapping
from functools import lru_cache

from agent.dataplane.names import outbound_name
from agent.dns.records import slot_names
from agent.endpoints import NetworkMember
from agent.gossip.records import (
    MAX_LABELS,
    EndpointRecord,
    Owner,
    PeerRecord,
    RestrictedPorts,
    task_id_in,
)
from agent.networks.attachment import Attachment, Exposure, ServiceConfig, Stage, port_config
from agent.ports.hostports import HostPort
from swarm.contract import SHORT_ID
from swarm.errors import InvalidArgumentError
from swarm.model import PortConfig, PortProtocol, PublishMode
from swarm.settings import policy
from swarm.settings.balancing import Balancing
from swarm.util.ip import IPAddress, IPNetwork, parse_interface


def addresses_by_key(attachment: Attachment) -> dict[str, str]:
    """Return an endpoint's addresses, in CIDR form, by the key of their records."""
    endpoint_id = attachment.endpoint_id
    second_key = hashlib.sha256(f"ipv6 {endpoint_id}".encode()).hexdigest()
    return dict(zip((endpoint_id, second_key), attachment.addresses, strict=False))


def peer_records(
    attachment: Attachment, vtep: IPAddress, *, esp_in_udp: bool = False, mtu_limit: int = 0
) -> dict[str, PeerRecord]:
    """Return the gossip records with an endpoint's location, by key."""
    owner = owner_of(attachment)
    return {
        key: PeerRecord(
            endpoint_ip=address,
            endpoint_mac=attachment.mac,
            tunnel_endpoint_ip=str(vtep),
            owner=owner,
            esp_in_udp=esp_in_udp,
            mtu_limit=mtu_limit,
        )
        for key, address in addresses_by_key(attachment).items()
    }


def member_of(attachment: Attachment) -> NetworkMember:
    """Describe a local endpoint as a network member for the policy engine."""
    rules = (attachment.labels or {}).get(policy.OUTBOUND)
    return NetworkMember(
        owner=owner_of(attachment),
        local=True,
        pending=not attachment.is_identified,
        outbound=None if rules is None else (outbound_name(attachment.endpoint_id), rules),
    )


def limited_interface(attachments: Iterable[Attachment]) -> str:
    """Return a container's outbound interface if it may have outbound rules, or else ""."""
    for attachment in attachments:
        if attachment.default_route and policy.OUTBOUND in (attachment.labels or ()):
            return outbound_name(attachment.endpoint_id)
    return ""


def owner_of(attachment: Attachment) -> Owner:
    """Return the service or container identity by which policies match an endpoint.

    If there are too many labels, the shortest are kept, because long ones are usually descriptions
    from the image. Invalid rules allow nothing.
    """
    if attachment.service is not None:
        return Owner(service_id=attachment.service.service_id)
    labels = attachment.labels or {}
    shortest = sorted(labels.items(), key=lambda label: (len(label[0]) + len(label[1]), label))
    allow = ""
    if policy.ALLOW in labels:
        with contextlib.suppress(InvalidArgumentError):
            policy.check_labels({policy.ALLOW: labels[policy.ALLOW]}, standalone=True)
            allow = policy.format_rules(policy.parse_allow(labels[policy.ALLOW]))
    return Owner(
        container=attachment.shown_name,
        labels=tuple(policy.label_digest(*label) for label in shortest[:MAX_LABELS]),
        allow=allow,
    )


def endpoint_records(
    attachment: Attachment, exposure: Exposure = Exposure.FULL
) -> dict[str, EndpointRecord]:
    """Return the gossip records with an endpoint's names, by key.

    The result is empty until the container is ready, unless its service has asked for more.
    """
    service = attachment.service or ServiceConfig(stage=Stage.SERVING)
    starting = service.stage is Stage.STARTING
    is_draining = exposure is Exposure.DRAINING
    is_fallback = starting and service.fallback and not is_draining
    is_unnamed = starting and not (service.early or is_fallback)
    if is_unnamed or attachment.waiting or not attachment.is_identified:
        return {}
    if exposure in {Exposure.NONE, Exposure.LOCATION}:
        return {}
    slots = slot_names((service.service_name, *service.aliases), service.slot)
    balancing = Balancing(
        weight=service.weight, sticky=service.sticky, prefer_local=service.prefer_local
    )
    task_id = attachment.attachment_id if service.service_id else ""
    records = {}
    for key, address in addresses_by_key(attachment).items():
        ip = parse_interface(address).ip
        vips = [
            vip for vip in service.virtual_ips if ipaddress.ip_address(vip).version == ip.version
        ]
        ports = _by_prefixes(service.ipv6_ports if ip.version == 6 else service.ports)
        records[key] = EndpointRecord(
            name=attachment.container_name,
            service_name=service.service_name,
            service_id=service.service_id,
            virtual_ip=vips[0] if vips else "",
            endpoint_ip=str(ip),
            ingress_ports=ports.get((), ()),
            restricted_ports=tuple(
                RestrictedPorts(prefixes=prefixes, ports=configs)
                for prefixes, configs in ports.items()
                if prefixes
            ),
            named_ports=tuple(map(_named_port, service.named_ports)),
            aliases=service.aliases,
            task_aliases=(*attachment.aliases, attachment.container_id[:SHORT_ID], *slots),
            service_disabled=is_draining or service.stage is not Stage.SERVING,
            starting=starting and service.early and not is_draining,
            fallback=is_fallback,
            portless=service.portless,
            task_id="" if task_id == task_id_in(attachment.container_name) else task_id,
            balancing=None if balancing == Balancing() else balancing,
        )
    return records


@lru_cache(maxsize=16)
def _by_prefixes(ports: tuple[str, ...]) -> Mapping[tuple[IPNetwork, ...], tuple[PortConfig, ...]]:
    """Parse and group ports. The cache avoids parsing a large range at each stage of each task."""
    grouped: dict[tuple[IPNetwork, ...], list[PortConfig]] = {}
    for text in ports:
        port = port_config(text, PublishMode.INGRESS)
        grouped.setdefault(HostPort.parse(text).prefixes, []).append(port)
    return {prefixes: tuple(configs) for prefixes, configs in grouped.items()}


def _named_port(text: str) -> PortConfig:
    name, number, protocol = text.replace("/", ":").split(":")
    return PortConfig(name=name, protocol=PortProtocol[protocol.upper()], target_port=int(number))
