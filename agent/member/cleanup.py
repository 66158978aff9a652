"""Removes the kernel objects of a node whose data plane is not running.

That is the case if the data plane has failed, the node is locked, or its state is damaged.
"""

from __future__ import annotations

import asyncio
import ipaddress
from pathlib import Path

from agent.balancer import Balancer
from agent.dataplane import Dataplane, DataplaneSettings
from agent.ports.mesh import RoutingMesh
from swarm.errors import first_error


async def remove_dataplane(run_dir: Path, address: str) -> None:
    """Remove this node's routers, interfaces and firewall rules, or raise SwarmError.

    ``address`` is an address of this host.
    """
    vtep = ipaddress.ip_address(address)
    dataplane = Dataplane(
        DataplaneSettings(vtep=vtep, run_dir=run_dir),
        gone=lambda _: None,
        problem_changed=lambda: None,
        routes_changed=lambda: None,
    )
    mesh = RoutingMesh(
        dataplane,
        Balancer(dataplane),
        routers=run_dir / "netns",
        vtep=vtep,
        taken=lambda _, __: False,
    )
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(dataplane.run())
            await dataplane.ready()
            await mesh.destroy()
            await dataplane.destroy()
            task.cancel()
    except BaseExceptionGroup as failed:
        raise (first_error(failed) or failed) from None
