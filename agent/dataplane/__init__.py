"""The data plane: overlay networks in the Linux kernel.

The caller declares the wanted state, and the kernel converges to it::

    wanted state  ->  kernel objects  ->  plan  ->  kernel

``reconciler`` holds the wanted state. It turns each network into kernel objects, compares them with the existing ones
and executes the difference. So a repeated call changes nothing, and a restarted agent continues with the containers that
it finds.

::

    plane = Dataplane(DataplaneSettings(vtep=..., run_dir=...))
    async with asyncio.TaskGroup() as group:
        group.create_task(plane.run())
        await plane.ready()
        await plane.reconcile(WantedState(networks=..., endpoints=..., peers=...))
        await plane.attach(endpoint)  # packets pass when this returns
        await plane.change_remote_endpoints(network.id, {remote.ip: remote})
        await plane.detach(endpoint.id)

Each network has a router in a network namespace of its own, with a VXLAN device per VNI and a veth pair per local
container. There is no bridge: each container has a host route, so there is no port limit, and only groups are flooded.

- ``dataplane``: the asynchronous interface; ``model``: its arguments and results; ``names``: of the kernel objects.
- ``reconciler`` (routers and local endpoints), ``remote`` and ``takeover`` run in the thread of
  ``worker``. ``repair`` checks what other programs may have changed, together
  with the tables of :mod:`agent.nft`. ``paths`` probes the paths to other nodes, and ``mtu`` derives the MTU.
  ``key_exchange`` negotiates the associations of ESP inside UDP (``plan.esp_link``).
- ``plan``: kernel objects as values (``objects``), those that a network needs (``wanted``, with ``firewall``, ``multicast``
  and ``gateways``), and the ``planner``. ``examination`` and ``delivery`` explain where packets are lost.
  ``roll_call`` is the packet that tells an absent agent from a dead host.
- ``host``: ``encryption`` keeps encrypted networks inside IPsec, ``senders`` accepts VXLAN packets from cluster members
  only, and ``outbound`` connects containers with the world outside the overlay.
  ``mesh`` is the routing mesh's link. ``underlay`` and ``routes`` follow the host's configuration.
- ``kernel``: ``kernel`` manages the routers' namespaces and keeps :mod:`agent.fastpath` in step. ``runner`` runs plans
  with ``observer`` and ``executor``. ``features`` and ``preflight`` check the host.
- ``drivers``: a container's interface, IPsec, the host's routes and forwarding, iptables and firewalld.
- ``watch``: the kernel's notifications.

More in ``docs/internals/dataplane.md``.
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
