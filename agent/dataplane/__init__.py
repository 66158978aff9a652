"""The data plane: overlay networks in the Linux kernel.

The caller says what it wants, and the kernel ends up in that state::

    wanted state  ->  kernel objects  ->  plan  ->  kernel

:mod:`~agent.dataplane.reconciler` holds the wanted state. It turns each network into kernel objects
(:mod:`~agent.dataplane.wanted`), compares them with the existing ones (:mod:`~agent.dataplane.observer`,
:mod:`~agent.dataplane.planner`) and executes the difference (:mod:`~agent.dataplane.executor`). So a repeated call
changes nothing, and a restarted agent continues with the containers that it finds.

::

    plane = Dataplane(DataplaneSettings(vtep=..., run_dir=...))
    async with asyncio.TaskGroup() as group:
        group.create_task(plane.run())
        await plane.ready()
        await plane.reconcile(WantedState(networks=..., endpoints=..., peers=...))
        await plane.attach(endpoint)             # packets pass when this returns
        await plane.put_remote_endpoint(remote)  # as gossip announces it
        await plane.detach(endpoint.id)

Each network has a router in a network namespace of its own, with a VXLAN device per VNI and a veth pair per local
container. There is no bridge: each container has a host route, so there is no limit of ports and no flooding.

- :mod:`~agent.dataplane.outbound`: how containers reach the world outside the overlay.
- :mod:`~agent.dataplane.encryption`: encrypted networks stay inside IPsec.
- :mod:`~agent.dataplane.monitor`: notices changes by other programs, which are then repaired.
- :mod:`~agent.dataplane.host_routes`: what the host reaches, which our addresses must not hide.
- :mod:`~agent.dataplane.features`: what the kernel has to support.
- :mod:`~agent.dataplane.firewall`: all nftables tables.
- :mod:`~agent.dataplane.path_probe`: what the paths to other nodes carry.

More in ``docs/dataplane.md``.
"""

from agent.dataplane.dataplane import Dataplane
from agent.dataplane.model import (
    DataplaneSettings,
    IpsecKey,
    LocalEndpoint,
    OverlayNetwork,
    OverlaySubnet,
    RemoteEndpoint,
    VxlanCounters,
    WantedState,
)
from agent.dataplane.mtu import overlay_mtu

__all__ = [
    "Dataplane",
    "DataplaneSettings",
    "IpsecKey",
    "LocalEndpoint",
    "OverlayNetwork",
    "OverlaySubnet",
    "RemoteEndpoint",
    "VxlanCounters",
    "WantedState",
    "overlay_mtu",
]
