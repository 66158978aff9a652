"""The names that the last agent knew, for :mod:`agent.dns_standby`."""

from __future__ import annotations

import contextlib
from ipaddress import IPv4Address
from pathlib import Path

from agent.dns import records
from agent.dns.names import NameTable
from agent.networks import service_names
from agent.networks.files import NetworkFiles
from agent.networks.network import LocalNetwork
from swarm.errors import SwarmError


def saved_names(run_dir: Path) -> NameTable:
    """Read them from the run directory. Nothing is changed there, because the next agent may be starting."""
    files, names = NetworkFiles(run_dir, tidy=False), NameTable()
    attachments = files.attachments()
    for network in files.networks():
        with contextlib.suppress(SwarmError):
            cache = files.gossip_cache(network.id)
            local = LocalNetwork(network, vtep=IPv4Address(0), cache=cache)  # names need no tunnel
            names.set_network(local.id, local.name, ingress=network.spec.ingress)
            records.follow(names, local.endpoints)
            for attachment in attachments:
                if attachment.network_id == network.id:
                    local.announce(attachment)
            local.restore_entries()
    for service in service_names.saved(files.service_names):
        service_names.put(names, service)
    return names
