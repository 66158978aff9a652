"""Builds the hops of Overswarm's ordinary path with ``ip`` and ``nft``, as a limit for tuning.

::

    outside -- host 1 ============ host 2
                 |                   :
              router 1 ...VXLAN... router 2
               |    |                |
           client  near             far

Each namespace has only the NAT rules that its job requires, and so tracks connections. There are no
filters, no checks of source addresses, no return path for a second entry node, and no fast path.
"""

from __future__ import annotations

from typing import NamedTuple

from support.namespaces.overlay import Child, Overlay

from bench.exchanges import Route

CLIENT, NEAR, FAR = "10.0.1.2", "10.0.1.3", "10.0.1.4"
GATEWAY = "10.0.1.1"
ENTRY, OUTSIDE = "198.51.100.1", "198.51.100.2"
MESH, MESH_HOST = "172.30.192.2", "172.30.192.1"
VTEPS = ("203.0.113.1", "203.0.113.2")
NEAR_PORT, FAR_PORT = 8000, 8001


class Paths(NamedTuple):
    same_node: Route
    two_nodes: Route
    mesh_same_node: Route
    mesh_other_node: Route
    hosts: tuple[Child, Child]


def build(world: Overlay, mtu: int = 1450) -> Paths:
    """Create the namespaces, and return the routes through them."""
    outside, host1, host2, router1, router2 = (world.container() for _ in range(5))
    for forwarder in (host1, host2, router1, router2):
        forwarder.sh("echo 1 > /proc/sys/net/ipv4/ip_forward")
    _link("data", host1, VTEPS[0], host2, VTEPS[1])
    _link("outside", host1, ENTRY, outside, OUTSIDE)
    _link("mesh", host1, MESH_HOST, router1, MESH)
    _tunnel(host1, router1, *VTEPS)
    _tunnel(host2, router2, *reversed(VTEPS))
    router1.sh(f"ip route add default via {MESH_HOST} && ip route add {FAR} via {VTEPS[1]}")
    router2.sh(f"ip route add default via {VTEPS[0]}")

    for host in (host1, host2):
        _translate(host, "prerouting", f"tcp dport {NEAR_PORT}-{FAR_PORT} dnat to {MESH}")
    backends = f"tcp dport map {{ {NEAR_PORT} : {NEAR}, {FAR_PORT} : {FAR} }}"
    for router in (router1, router2):
        _translate(router, "prerouting", f"ip daddr {MESH} dnat to {backends}")

    client = _container(world, router1, "client", CLIENT, mtu)
    near = _container(world, router1, "near", NEAR, mtu)
    far = _container(world, router2, "far", FAR, mtu)
    return Paths(
        same_node=Route(client.netns, near.netns, NEAR),
        two_nodes=Route(client.netns, far.netns, FAR),
        mesh_same_node=Route(outside.netns, near.netns, ENTRY, NEAR_PORT),
        mesh_other_node=Route(outside.netns, far.netns, ENTRY, FAR_PORT),
        hosts=(host1, host2),
    )


def _link(name: str, one: Child, address: str, other: Child, other_address: str) -> None:
    one.sh(f"ip link add name {name} type veth peer name {name} netns {other.process.pid}")
    _configure(one, name, address, other_address)
    _configure(other, name, other_address, address)


def _configure(namespace: Child, device: str, address: str, peer: str) -> None:
    namespace.sh(f"ip addr add {address} peer {peer} dev {device} && ip link set dev {device} up")


def _tunnel(host: Child, router: Child, local: str, remote: str) -> None:
    """Give a router a VXLAN device, which reuses the hosts' addresses as next hops."""
    options = f"id 1 dstport 4789 srcport 49152 49216 local {local} remote {remote} nolearning"
    host.sh(f"ip link add vx mtu 1450 type vxlan {options}")
    host.sh(f"ip link set vx netns {router.process.pid}")
    _configure(router, "vx", local, remote)


def _container(world: Overlay, router: Child, name: str, address: str, mtu: int) -> Child:
    container = world.container()
    _link(name, router, GATEWAY, container, address)
    container.sh(f"ip link set dev {name} mtu {mtu} && ip route add default via {GATEWAY}")
    redirect_dns(container)
    return container


def redirect_dns(container: Child) -> None:
    """Add the NAT rule that containers have for DNS, in both Overswarm and Docker."""
    _translate(container, "output", "ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:5353")


def _translate(namespace: Child, hook: str, rule: str) -> None:
    chain = f"chain {hook} {{ type nat hook {hook} priority -100; {rule}; }}"
    namespace.sh(f"nft 'table ip by-hand {{ {chain}; }}'")
