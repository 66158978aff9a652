"""The rehearsal's entry point, which ``swarm migrate`` runs as a subprocess.

It reads a ``NodeWorkload`` message from standard input, and prints its findings as JSON.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path

from agent import config
from agent.dataplane import DataplaneSettings
from agent.linux.descriptors import allow_many
from agent.member.addressing import choose_addresses
from agent.member.settings import AddressOptions
from agent.member.state import StateDirectory
from agent.rehearsal import host
from agent.rehearsal.findings import Findings, Subject
from agent.rehearsal.node import Workload, rehearse
from swarm.api.overswarm.v1 import migration_pb2
from swarm.contract import VXLAN_PORT
from swarm.errors import InvariantError, SwarmError, first_error
from swarm.process.log import configure


def main() -> None:
    parser = ArgumentParser(prog="python -m agent.rehearsal", description="Rehearse a migration.")
    parser.add_argument("scratch", type=Path, help="an empty directory")
    parser.add_argument("--engine", type=Path, help="Docker's socket")
    parser.add_argument("--state-dir", type=Path, help="the state directory of the idle daemon")
    for name in ("--hostname", "--listen-addr", "--advertise-addr", "--data-path-addr"):
        parser.add_argument(name, default="")
    flags = parser.parse_args()
    configure(level="error")
    allow_many()
    message = migration_pb2.NodeWorkload.FromString(sys.stdin.buffer.read())
    node = Subject("node", message.session.node.id, flags.hostname)
    findings = Findings()
    try:
        _run(flags, Workload(message), node, findings)
    except (SwarmError, BaseExceptionGroup) as failure:
        error = first_error(failure)
        if error is None or isinstance(error, InvariantError):
            raise
        findings.refuse(node, error, "resolve this on the host", is_error=True)
    json.dump(findings, sys.stdout)


def _run(flags: Namespace, workload: Workload, node: Subject, findings: Findings) -> None:
    """Take the steps of :mod:`agent.member.admission` that need no manager, then the node's."""
    options = config.load(config.parse_flags([]))
    given = AddressOptions(
        listen_addr=flags.listen_addr,
        advertise_addr=flags.advertise_addr,
        data_path_addr=flags.data_path_addr,
    )
    addresses = asyncio.run(choose_addresses(given))
    settings = DataplaneSettings(
        vtep=ipaddress.ip_address(addresses.data_path),
        local=ipaddress.ip_address(addresses.local_data_path),
        port=workload.node.vxlan_udp_port or VXLAN_PORT,
        run_dir=flags.scratch,
        raise_limits=False,
        outbound_pool=options.outbound_pool,
        outbound_pool6=options.outbound_pool6,
        esp_in_udp=False,  # the agent falls back to Docker's format if it has to
    )
    host.try_kernel(node, findings, ipv6=settings.vtep.version == 6)
    if findings.has_errors:
        return
    if flags.state_dir:
        asyncio.run(StateDirectory(flags.state_dir).require_unused())
    host.warn_of_overlaps(workload.networks.values(), findings)
    host.leave_host(settings, flags.scratch)
    options = replace(
        options,
        state_dir=flags.scratch,
        run_dir=flags.scratch,
        engine=flags.engine,
        hostname=options.hostname or flags.hostname,
    )
    asyncio.run(rehearse(workload, options, settings, node, findings))


if __name__ == "__main__":
    main()
