"""Waits until the engines have their copies of a new swarm network, and warns of problems."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import networks_pb2
from swarm.contract import ENCRYPTED_OPTION
from swarm.model import Network, Node
from swarm.reports.facts import NodeQuestion, Question
from swarm.reports.problems import NO_ENCRYPTION
from swarm.settings.routes import node_routes, overlap_warning
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call

NETWORK_SECONDS: Final = 5.0
"""How long to wait for the agent to create a new swarm network in this host's engine."""

_PAUSE: Final = 0.1
_MAX_NAMED_NODES: Final = 5


async def overlap_warnings(call: Call, network: objects_pb2.Network) -> list[str]:
    """Return a warning if a new network hides addresses that the nodes have routes to."""
    try:
        nodes = [codec.decode(Node, node) for node in await call.daemon.nodes.list()]
    except RefusedError:  # the network exists, so the request must not fail
        return []
    warning = overlap_warning(codec.decode(Network, network), node_routes(nodes))
    return [warning] if warning else []


async def encryption_warnings(call: Call, network: objects_pb2.Network) -> list[str]:
    """Return a warning if a new network is encrypted, and this node's kernel cannot do that."""
    if ENCRYPTED_OPTION not in network.spec.driver_config.options:
        return []
    question = codec.encode(Question(node=NodeQuestion()))
    try:
        node = (await call.daemon.local.Diagnose(question, timeout=NETWORK_SECONDS)).node
    except RefusedError:  # the network exists, so the request must not fail
        return []
    return [
        f"{node.hostname} cannot run encrypted networks, and 'swarm doctor' lists all such nodes:"
        f" {problem.remedy}"
        for problem in node.problems
        if problem.text.startswith(NO_ENCRYPTION)
    ]


async def wait_for_nodes(call: Call, network_id: str) -> list[str]:
    """Wait until the nodes can use a new attachable network, and return warnings if some cannot."""
    request = networks_pb2.AwaitNetworkRequest(network_id=network_id)
    try:
        response = await call.daemon.network_status.AwaitNetwork(request)
    except RefusedError as error:
        return [f"the network may not have reached all nodes yet: {error}"]
    late = sorted(response.late_nodes)
    if not late:
        return []
    names = ", ".join(late[:_MAX_NAMED_NODES])
    if len(late) > _MAX_NAMED_NODES:
        names += f" and {len(late) - _MAX_NAMED_NODES} more nodes"
    return [f"the network may not have reached {names} yet"]


async def engine_has(call: Call, name: str) -> bool:
    """Return whether this host's engine has a network."""
    status, _, _ = await call.engine.forward("GET", f"/networks/{quote(name, safe='')}", None)
    return status != 404


async def wait_for_engine(call: Call, names: Iterable[str]) -> None:
    """Wait a few seconds for networks to appear in this host's engine."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + NETWORK_SECONDS
    for name in names:
        # Poll: the engine has no event for this.
        while not await engine_has(call, name) and clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_PAUSE)


async def wait_for_removal(call: Call, name: str) -> None:
    """Wait a few seconds for the copy of a removed network to leave this host's engine."""
    for _ in range(round(NETWORK_SECONDS / _PAUSE)):
        if not await engine_has(call, name):
            return
        await asyncio.sleep(_PAUSE)
