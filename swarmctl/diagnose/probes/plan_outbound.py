"""Chooses the packets that test the tasks' outbound paths. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.contract import GOSSIP_PORT
from swarm.reports.facts import WayOut
from swarm.reports.packets import NOWHERE, Packet
from swarmctl.diagnose.paths.packets import (
    Journey,
)
from swarmctl.diagnose.probes.model import (
    Probe,
    Subject,
    SurveyedTask,
    Topic,
)


def plan_way_out(task: SurveyedTask) -> Iterator[Probe]:
    """Yield a packet to another node, or else one that is held before it leaves the host."""
    facts = task.facts
    if facts.way_out != WayOut.OPEN or not facts.outside_address:
        return
    host = task.node.host
    is_held = facts.outside_address == NOWHERE
    packet = Packet(
        container_id=facts.container_id,
        protocol="tcp",
        address=facts.outside_address,
        port=443 if is_held else GOSSIP_PORT,
    )
    yield Probe(
        subject=Subject(Topic.OUTBOUND, facts.service, facts.id, "way"),
        title=str(task),
        journey=Journey(
            packet=packet,
            path=(task.hop, host),
            watched=(host,) if is_held else (),
            hold=host if is_held else None,
        ),
        tasks={task.hop: task},
    )
