"""Asks nodes which of a service's named volumes they have."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Final

from manager.rpc.diagnostics import Diagnostics
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1.diagnostics_pb2 import AskRequest, VolumeFacts
from swarm.docker.task_templates import expand_container
from swarm.model import NodeDescription, ServiceSpec, Task
from swarm.reports.facts import InventoryQuestion, Question

ANSWER_SECONDS: Final = 5.0
"""How long the nodes have to describe their volumes."""

MAX_SLOTS: Final = 100
"""Number of a service's slots whose own volumes are looked up."""


async def ask_for_volumes(
    diagnostics: Diagnostics, nodes: Collection[str], names: Collection[str]
) -> dict[str, list[VolumeFacts]]:
    """Return the volumes with some names on each node that answers."""
    question = codec.encode(Question(inventory=InventoryQuestion(volumes=tuple(names))))
    request = AskRequest(node_ids=nodes, question=question, timeout=ANSWER_SECONDS)
    found = {}
    async with contextlib.aclosing(diagnostics.relay(request)) as answers:
        async for answer in answers:
            if not answer.error and not answer.facts.inventory.volumes_error:
                found[answer.node_id] = list(answer.facts.inventory.volumes)
    return found


def name_in_slot(spec: ServiceSpec, source: str, slot: int) -> str:
    """Return the name of a slot's volume, or an empty string if it depends on a node or an ID."""
    if ".Node" in source or ".ID" in source:
        return ""
    container = specs_pb2.ContainerSpec(mounts=[specs_pb2.Mount(source=source)])
    task = Task(slot=slot, service_annotations=spec.annotations)
    return expand_container(container, task, NodeDescription()).mounts[0].source
