"""Warnings and dry-run output for ``swarm node update --availability drain``."""

from __future__ import annotations

import sys
import time
from typing import Final

import click

from swarmctl.cli.api import Api, path
from swarmctl.cli.printing.output import print_list, print_warning
from swarmctl.cli.views import hostname

PAUSE_SECONDS: Final = 10
"""How long the user has to cancel a drain after a warning.

A confirmation prompt would block scripts that run in a terminal.
"""

_COLUMNS: Final = {"Name": "NAME", "Action": "WOULD", "Node": "TO", "Detail": "NOTE"}


def warn(api: Api, node_id: str, *, pauses: bool) -> None:
    """Warn about service data on the node. On a terminal, pause so that the user can cancel."""
    warnings = api.get(path("nodes", node_id, warnings=1)).get("DrainWarnings", ())
    for warning in warnings:
        print_warning(warning)
    if warnings and pauses and sys.stderr.isatty():
        click.echo(f"The drain begins in {PAUSE_SECONDS} seconds; Ctrl-C cancels it.", err=True)
        time.sleep(PAUSE_SECONDS)


def print_effects(api: Api, host: str | None, node_id: str) -> None:
    """List the tasks that draining the node would move, stop or leave pending, and the outages."""
    from swarm.api.overswarm.v1 import slots_pb2  # slow to import
    from swarm.client import connect

    with connect(host) as client:
        answer = client.slots.ExplainDrain(slots_pb2.ExplainDrainRequest(node_id=node_id))
    hostnames = {node["ID"]: hostname(node) for node in api.get("/nodes")}
    rows = [
        {
            "Name": effect.name,
            "Action": effect.action,
            "Node": hostnames.get(effect.to_node_id, effect.to_node_id),
            "Detail": effect.detail,
        }
        for effect in answer.effects
    ]
    print_list(rows, _COLUMNS, form="table")
    for service in answer.outages:
        print_warning(f"service {service} will have an outage: the drain stops its last task")
