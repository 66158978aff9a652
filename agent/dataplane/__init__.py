"""The data plane: overlay networks in the Linux kernel.

The caller declares the wanted state, and the kernel converges to it::

    wanted state  ->  kernel objects  ->  plan  ->  kernel

``reconciler`` holds the wanted state, and is the place to start reading. It turns each network into
kernel objects, compares them with the existing ones and applies the difference. Calls are therefore
idempotent, and a restarted agent adopts the containers that it finds.

::

    plane = Dataplane(DataplaneSettings(vtep=..., run_dir=...), gone=..., ...)
    async with asyncio.TaskGroup() as group:
        group.create_task(plane.run())
        await plane.ready()
        await plane.reconcile(WantedState(networks=..., endpoints=..., peers=...))
        await plane.attach(endpoint)  # packets pass when this returns
        await plane.change_remote_endpoints(network.id, {remote.ip: remote})
        await plane.detach(endpoint.id)

Each network has a router in its own network namespace, with a VXLAN device per VNI and a veth pair
per local container. Each container has a host route instead of a bridge port, so there is no port
limit, and only multicast and broadcast packets are flooded. The router of a *bridged* network also
joins these devices in a bridge (:mod:`agent.dataplane.plan.fabric`).

- ``dataplane`` is the asynchronous interface, and ``model`` defines its arguments and results.
- ``names`` derives the names of kernel objects, and ``mtu`` computes the MTU.
- ``reconciler`` (routers and local endpoints), ``remote`` (endpoints of other nodes) and
  ``takeover`` (after a restart) run in the thread of ``worker``. ``inherited`` records what the
  takeover has yet to check.
- ``repair`` reverts changes by other programs, including those to :mod:`agent.nft` tables.
- ``liveness`` knows which other nodes are reachable, and ``paths`` measures the paths to them.
- ``key_exchange`` negotiates keys for ESP inside UDP.
- ``plan`` computes the wanted kernel objects and the operations that create them, without I/O.
- ``host`` manages the state that all networks share: IPsec, the accepted VXLAN senders, outbound
  access, forwarding, the routing mesh's link and the underlay.
- ``kernel`` manages the routers' namespaces, executes plans, keeps :mod:`agent.fastpath` up to
  date, and checks the host's features.
- ``drivers`` configure container interfaces, bridges, IPsec, iptables and firewalld.
- ``watch`` receives the kernel's change notifications.

See ``docs/internals/dataplane.md`` for details.
"""

from agent.dataplane.dataplane import Dataplane
from agent.dataplane.model import (
    DataplaneSettings,
    IpsecKey,
    LocalEndpoint,
    OverlayNetwork,
    OverlaySubnet,
    PathState,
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
    "PathState",
    "RemoteEndpoint",
    "VxlanCounters",
    "WantedState",
    "overlay_mtu",
]
