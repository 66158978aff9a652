"""The data plane: overlay networks in the Linux kernel.

The caller declares the wanted state, and the kernel converges to it::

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
container. There is no bridge: each container has a host route, so there is no port limit, and only groups are flooded.

- ``dataplane``: the asynchronous interface; ``model``: its arguments and results.
- ``objects``, ``names``: kernel objects as values, and their names. ``runner`` runs plans, ``kernel`` manages the
  routers' namespaces, and ``container`` configures the interface inside a container.
- :mod:`~agent.dataplane.multicast`: copies multicast and broadcast packets. :mod:`~agent.dataplane.gateways`: routes to
  floating addresses and through gateways; ``container_routes`` adds the routes of both to containers.
- :mod:`~agent.dataplane.outbound`: how containers reach the world outside the overlay.
- :mod:`~agent.dataplane.encryption`: keeps encrypted networks inside IPsec, with ``ipsec``, ``ipsec_keys`` and
  ``xfrm``. ``senders`` accepts VXLAN packets from cluster members only.
- :mod:`~agent.dataplane.monitor`: notices changes by other programs, which are then repaired.
- :mod:`~agent.dataplane.host_routes`: the host's routes, which our addresses must not shadow.
- ``forwarding``, ``host_forwarding``: IP forwarding on the host.
- :mod:`~agent.dataplane.features`: the required kernel features. ``preflight`` checks the host.
- :mod:`~agent.dataplane.firewall`: the nftables tables. ``iptables`` and ``firewalld`` open the host's firewall.
- :mod:`~agent.dataplane.path_probe`: probes the paths to other nodes; ``underlay`` and ``mtu`` derive the MTU and the
  checksum settings.
- ``fast_kernel``: keeps the fast path (:mod:`agent.fastpath`) in step with all of this.
- ``examination``, ``delivery``, ``drops``: find out where packets are lost.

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
