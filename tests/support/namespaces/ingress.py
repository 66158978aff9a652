"""Two nodes with a routing mesh, and a client outside the cluster, in network namespaces."""

from __future__ import annotations

import ipaddress
from typing import Any

from agent.dataplane import RemoteEndpoint
from agent.dataplane.names import vxlan_mac
from agent.gossip.records import EndpointRecord
from support.namespaces import balancers, service_traffic
from swarm.model import PortConfig, PortProtocol
from swarm.settings.balancing import Balancing

CLIENT = "198.51.100.9"
SCTP = PortConfig(protocol=PortProtocol.SCTP, target_port=3868, published_port=30868)
PORTS = (
    SCTP,
    PortConfig(protocol=PortProtocol.TCP, target_port=8000, published_port=30080),
    PortConfig(protocol=PortProtocol.UDP, target_port=8000, published_port=30080),
)
PROTOCOLS = ("tcp", "udp", "sctp")


def six(address: str) -> str:
    """The IPv6 address of an endpoint, beside its IPv4 one."""
    return f"fd00:1::{address.rpartition('.')[2]}"


class Ingress:
    """Two nodes on the ingress network 10.0.1.0/24, with the addresses .3 and .4."""

    def __init__(
        self, nodes: Any, *, egress_hook: bool = True, client_has_ipv6: bool = True
    ) -> None:
        self.pair, self.net, self.world = nodes, nodes.net, nodes.world
        self.nodes = {"10.0.1.3": nodes.one, "10.0.1.4": nodes.two}
        self.peers = {}
        vni = self.net.subnets[0].vni
        for text, node in self.nodes.items():
            node.call(
                balancers.mesh_start, node.settings.run_dir, node.vtep, egress_hook=egress_hook
            )
            node.call(balancers.mesh_enter, self.net, f"{text}/24", f"fd00:1::{text[-1]}/64")
        for text, node in self.nodes.items():
            peer = self.peers[text] = RemoteEndpoint(
                network_id=self.net.id,
                ip=ipaddress.ip_address(text),
                prefixlen=24,
                mac=vxlan_mac(node.vtep, vni),
                vtep=node.vtep,
            )
            self.other(node).call(balancers.mesh_peer, peer)
        # The client has a separate link to each node.
        self.client = self.world.container()
        pid = self.client.process.pid
        for name, node, net in (("c1", nodes.one, "198.51.100"), ("c2", nodes.two, "203.0.113")):
            node.sh(f"ip link add {name} type veth peer name {name} netns {pid}")
            node.sh(f"ip addr add {net}.1/24 dev {name}; ip link set {name} up")
            self.client.sh(f"ip addr add {net}.9/24 dev {name}; ip link set {name} up")
            if client_has_ipv6:
                node.sh(f"ip addr add 2001:db8:{name[1]}::1/64 dev {name} nodad")
                self.client.sh(f"ip addr add 2001:db8:{name[1]}::9/64 dev {name} nodad")
        self.client.sh("ip link set lo up")

    def other(self, node: Any) -> Any:
        return self.pair.two if node is self.pair.one else self.pair.one

    def task(self, node: Any, address: str, word: str, *, port: int = 8000, **options: Any) -> Any:
        """Run a task on a node, and announce it to both nodes.

        As with ordinary programs, its servers are bound to all addresses, and its default route
        leads elsewhere.
        """
        box = self.world.attach(
            node,
            self.net,
            f"{address}/24",
            f"{six(address)}/64",
            out=True,
            mesh=PROTOCOLS,
            **options,
        )
        box.call(service_traffic.answer, "0.0.0.0", word, port)
        box.call(service_traffic.answer, "::", word, port)
        _, endpoint = list(self.world.endpoints.values())[-1]
        for peer in self.world.peers_of(node, endpoint):
            self.other(node).call(balancers.mesh_peer, peer)
        return box

    def record(
        self,
        node: Any,
        address: str,
        *,
        disabled: bool = False,
        only: Any = None,
        balancing: Balancing | None = None,
    ) -> None:
        for each in (address, six(address)):
            record = EndpointRecord(
                name=address,
                service_id="s",
                service_name="web",
                endpoint_ip=each,
                ingress_ports=PORTS,
                service_disabled=disabled,
                balancing=balancing,
            )
            for other in self.nodes.values() if only is None else (only,):
                other.ingress.put(each, record, local=other is node)
