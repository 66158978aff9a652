"""What all plans of test packets share. This module does no I/O.

A TCP packet is harmless wherever it ends. Two kinds are sent only to a container that is watched,
which stops them: UDP packets, and all packets to a task that could pass them on to other machines.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from swarm.reports.facts import BackendState, EndpointFacts
from swarmctl.diagnose.paths.packets import (
    Hop,
)
from swarmctl.diagnose.probes.model import (
    Probe,
    Result,
    SurveyedTask,
)

Planned: TypeAlias = Probe | Result
"""A test packet, or the result of a test that needs or allows none."""


def path_of(*hops: Hop) -> tuple[Hop, ...]:
    return tuple({hop.key: hop for hop in hops}.values())


def needs_guard(task: SurveyedTask, protocol: str) -> bool:
    return protocol == "udp" or task.facts.may_route


def serving_endpoints(task: SurveyedTask, *, is_ingress: bool) -> Iterator[EndpointFacts]:
    for it in task.facts.endpoints:
        if it.is_ingress == is_ingress and it.state in {
            BackendState.SERVING,
            BackendState.PORTLESS,
        }:
            yield it.endpoint
