"""Loads the DNS names and outbound rules saved by the agent, for :mod:`agent.keeper_main`."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

from agent.dns import records
from agent.dns.names import Links, NameTable
from agent.networks import service_names
from agent.networks.attachment import Attachment, links_of
from agent.networks.files import NetworkFiles
from agent.networks.index import AttachmentIndex
from agent.networks.lans import Lans, lan_files
from agent.networks.network import LocalNetwork
from agent.networks.records import limited_interface
from agent.policy.directory import Description, Directory
from agent.policy.gate import NameGate
from agent.policy.policies import Limited, limited_containers
from swarm.errors import SwarmError
from swarm.settings.policy import Mode


class Saved(NamedTuple):
    """The state that the standby DNS server needs while no agent is running.

    ``interfaces`` maps the id of each container with outbound rules to its outbound interface,
    ``links`` that of each container with links to those, and ``services`` that of each task's
    container to the id of its service.
    """

    names: NameTable
    gate: NameGate
    interfaces: Mapping[str, str]
    links: Mapping[str, Links]
    services: Mapping[str, str]


def saved_names(run_dir: Path) -> Saved:
    """Load the DNS names and outbound rules from the run directory.

    Nothing is written there, because the next agent may be starting.
    """
    files = NetworkFiles(run_dir, tidy=False)
    names = NameTable()
    attachments = files.attachments()
    directory = Directory(files.policies)
    directory.load()
    limited: Limited = {}
    for network in files.networks():
        with contextlib.suppress(SwarmError):
            cache = files.gossip_cache(network.id)
            local = LocalNetwork(
                network,
                vtep=IPv4Address(0),  # names need no tunnel
                cache=cache,
                routes_changed=lambda: None,
                own_changed=lambda _: None,
                index=AttachmentIndex(),
            )
            names.set_network(local.id, local.name, ingress=network.spec.ingress)
            records.follow(names, local.endpoints)
            for attachment in attachments:
                if attachment.network_id == network.id:
                    local.put(attachment)
                    local.announce(attachment)
            local.restore_entries()
            description = directory.networks.get(network.id) or Description(mode=Mode.OPEN)
            limited |= limited_containers(description, local.endpoints)
    for service in service_names.saved(files.service_names):
        service_names.put(names, service)
    gate = NameGate(files.lookups)
    gate.set_rules({interface: rules for interface, (_, rules) in limited.items()})
    interfaces = {}
    for attachment in attachments:
        if interface := limited_interface([attachment]):
            interfaces[attachment.container_id] = interface
    lans = Lans(names, lan_files(run_dir, tidy=False))
    lans.restore()
    everything = [*attachments, *lans.attachments()]
    services = {own.container_id: own.service.service_id for own in everything if own.service}
    return Saved(names, gate, interfaces, _links(everything), services)


def _links(attachments: Sequence[Attachment]) -> dict[str, Links]:
    """Return the links of each container that has any, by its ID."""
    by_sandbox: dict[str, list[Attachment]] = {}
    for attachment in attachments:
        if attachment.links or attachment.link_aliases:
            by_sandbox.setdefault(attachment.sandbox, []).append(attachment)
    linking = (own for own in attachments if own.sandbox in by_sandbox)
    return {own.container_id: links_of(by_sandbox[own.sandbox]) for own in linking}
