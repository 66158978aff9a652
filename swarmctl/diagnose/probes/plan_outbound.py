"""Chooses the packets that test the tasks' outbound paths. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarm.contract import GOSSIP_PORT
from swarm.reports.facts import WayOut
from swarm.reports.packets import NOWHERE, Packet
from swarmctl.diagnose.paths.packets import Hop, Journey
from swarmctl.diagnose.probes.model import Probe, Subject, SurveyedTask, Topic
from swarmctl.diagnose.probes.outbound import Test
from swarmctl.diagnose.probes.plan import Planned

_HTTPS: Final = 443


def plan_way_out(task: SurveyedTask) -> Iterator[Planned]:
    """Yield a packet to another node, and one to the outside that is held on the task's host."""
    facts = task.facts
    if facts.way_out not in {WayOut.OPEN, WayOut.HOST_HAS_NONE}:
        return
    if facts.outside_address not in {"", NOWHERE}:
        yield _probe(task, Test.NODE, facts.outside_address, GOSSIP_PORT, hold=None)
    yield _probe(task, Test.OUTSIDE, NOWHERE, _HTTPS, hold=task.node.host)


def _probe(task: SurveyedTask, test: Test, address: str, port: int, hold: Hop | None) -> Probe:
    facts = task.facts
    packet = Packet(container_id=facts.container_id, protocol="tcp", address=address, port=port)
    watched = (hold,) if hold else ()
    return Probe(
        subject=Subject(Topic.OUTBOUND, facts.service, facts.id, test),
        title=str(task),
        journey=Journey(packet=packet, path=(task.hop, task.node.host), watched=watched, hold=hold),
        tasks={task.hop: task},
    )
