"""A node's balancer and routing mesh."""

from __future__ import annotations

import asyncio
import ipaddress
import time
from pathlib import Path
from typing import Any

from agent.endpoints import EndpointTable
from agent.gossip.records import PeerRecord
from support.namespaces import peers
from support.namespaces.dataplanes import planes

_balancers: list[Any] = []
_balancer_tasks: list[asyncio.Future[None]] = []


def balancer_start() -> None:
    """Start a balancer for the newest data plane, in the same event loop."""
    from agent.balancer import Balancer

    plane = planes[-1]
    balancer = Balancer(plane.plane)

    async def start() -> None:
        task = asyncio.ensure_future(balancer.run())
        _balancer_tasks.append(task)
        plane.task.add_done_callback(lambda _: task.cancel())

    asyncio.run_coroutine_threadsafe(start(), plane.loop).result(10)
    _balancers.append(balancer)


def balance(name: str, *args: Any) -> Any:
    """Call a method of the balancer, and wait until all changes are written."""
    plane, balancer = planes[-1], _balancers[-1]

    async def work() -> Any:
        result = getattr(balancer, name)(*args)
        if asyncio.iscoroutine(result):
            result = await result
        async with asyncio.timeout(20):
            while any(n.dirty for n in balancer._networks.values()):  # noqa: ASYNC110  # as a user sees it
                await asyncio.sleep(0.005)
            await plane.plane.default_mtu()  # behind whatever the worker is still doing
            await asyncio.sleep(0)
        return result

    return asyncio.run_coroutine_threadsafe(work(), plane.loop).result(60)


_meshes: list[Any] = []
_tables: list[Any] = []
_host_ports: list[Any] = []


def mesh_start(run_dir: Path, vtep: Any, *, egress_hook: bool = True) -> None:
    """Start a routing mesh for the newest balancer; it can be kept from using the egress hook."""
    from agent.ports import mesh as module
    from agent.ports.mesh import RoutingMesh

    if not egress_hook:
        module.has_egress_hook = lambda: False

    plane = planes[-1]
    mesh = RoutingMesh(
        plane.plane, _balancers[-1], routers=run_dir / "netns", vtep=vtep, taken=lambda _, __: False
    )

    async def start() -> None:
        task = asyncio.ensure_future(mesh.run())
        plane.task.add_done_callback(lambda _: task.cancel())

    asyncio.run_coroutine_threadsafe(start(), plane.loop).result(10)
    _meshes.append(mesh)
    _tables.clear()


def mesh(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the mesh, and wait until all changes are written."""
    return _settled(getattr(_meshes[-1], name), *args, **kwargs)


def endpoints(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the ingress network's endpoint table, and wait for the mesh."""
    return _settled(getattr(_tables[-1], name), *args, **kwargs)


def _settled(method: Any, *args: Any, **kwargs: Any) -> Any:
    plane, each = planes[-1], _meshes[-1]

    async def work() -> Any:
        result = method(*args, **kwargs)
        if asyncio.iscoroutine(result):
            result = await result
        return result

    result = asyncio.run_coroutine_threadsafe(work(), plane.loop).result(60)
    for _ in range(6000):
        ingress = each._ingress
        idle = not each.updates.is_set() and not each._lock.locked()
        if idle and (ingress is None or ingress.connected is ingress.network):
            break
        time.sleep(0.01)
    balance("serves_port", 4, "tcp", 0)  # only to wait
    return result


def publish_on_host(endpoint_id: str, port: str, address: str) -> None:
    """Publish a port in host mode, for the container with this outbound address."""
    from agent.ports.held_ports import HeldPorts
    from agent.ports.hostports import HostPort, HostPorts

    ports = HostPorts(planes[-1].plane, _balancers[-1], HeldPorts())
    _host_ports.append(ports)
    _settled(ports.publish, endpoint_id, [HostPort.parse(port)], [ipaddress.ip_address(address)])


def drift() -> int:
    """Return how often tables had been changed by somebody else."""
    return planes[-1].plane.table_repairs.total()


def table_repairs() -> dict[str, int]:
    return dict(planes[-1].plane.table_repairs)


def mesh_enter(net: Any, *addresses: str) -> None:
    """Join the ingress network, with the peers of :func:`mesh_peer`."""
    if not _tables:
        _tables.append(EndpointTable(net, _meshes[-1]._vtep))
    mesh("join", _tables[-1], [ipaddress.ip_interface(address) for address in addresses])


def mesh_peer(peer: Any) -> None:
    """Add a peer to the data plane and to the mesh."""
    planes[-1].call("_call", peers.put_peer, peer)
    record = PeerRecord(
        endpoint_ip=f"{peer.ip}/{peer.prefixlen}",
        endpoint_mac=peer.mac,
        tunnel_endpoint_ip=str(peer.vtep),
    )
    endpoints("put_peer", str(peer.ip), record)


def follow_endpoints() -> None:
    """Let the balancer follow the mesh's endpoint table, as the agent does."""
    balance("follow", _tables[-1])


def peer_record(address: str) -> PeerRecord:
    return _tables[-1].remote.record(ipaddress.ip_address(address))


def balancer_restart(network_id: str, patience: float) -> None:
    """Replace the balancer with one that knows no backends, and waits less for absent ones."""
    from agent.balancer import balancer

    balancer.MAX_ABSENCE = patience
    planes[-1].loop.call_soon_threadsafe(_balancer_tasks[-1].cancel)
    balancer_start()
    balance("add_network", network_id, ())
    balance("add_network", balancer.MeshPorts(network_id))


def mesh_forget(address: str) -> None:
    """Remove a peer from the mesh, but not from the data plane."""
    endpoints("put_peer", address, None)


def mesh_refresh() -> None:
    """Have the mesh look at everything again."""
    _meshes[-1]._next_poll = 0.0
    _settled(_meshes[-1].updates.set)
