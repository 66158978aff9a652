"""CPU time that liveness probes cost a node with 1,000 peers.

The node's data plane is real. One socket in another namespace answers for all of its peers.
"""

from __future__ import annotations

import socket
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Address
from pathlib import Path

from support.namespaces.overlay import Node, Overlay, network_of

from agent.dataplane import RemoteEndpoint
from bench.table import Row
from swarm.contract import VXLAN_PORT
from swarm.linux.netns import in_netns

PEERS = 1000
IN_USE = (0, 1, 10, 100, 1000)
SECONDS = 10
TRAFFIC_INTERVAL = 0.3
PEER_RANGE = "198.18.0.0/16"

_IP_PKTINFO = 8
_SO_RCVBUFFORCE = 33
_ETHER_TYPE = slice(20, 22)
_ARP_OPERATION = 29


def run() -> Sequence[Row]:
    network = network_of(1, "10.7.0.0/16")
    peers = [_peer(network.id, number) for number in range(PEERS)]
    with tempfile.TemporaryDirectory() as folder, closing(Overlay(Path(folder))) as world:
        node, others = world.pair(network, planes=1)
        node.sh(f"ip route add {PEER_RANGE} via {others.vtep}")
        others.sh(f"ip link set lo up; ip route add local {PEER_RANGE} dev lo")
        container = world.attach(node, network, "10.7.0.2/16")
        node.plane.change_remote_endpoints(network.id, {peer.ip: peer for peer in peers})
        with _udp_socket(container.netns) as client, _udp_socket(others.netns) as responder:
            responder.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            responder.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 16 << 20)
            responder.bind(("", VXLAN_PORT))
            responder.settimeout(0.05)
            rows = []
            for count in IN_USE:
                rows += _measure(node, client, responder, [str(peer.ip) for peer in peers[:count]])
            return rows


def _peer(network_id: str, number: int) -> RemoteEndpoint:
    ip = IPv4Address("10.7.1.0") + number
    return RemoteEndpoint(
        network_id=network_id,
        ip=ip,
        prefixlen=16,
        mac=f"02:42:{ip.packed.hex(':')}",
        vtep=IPv4Address("198.18.1.0") + number,
        answers_probes=True,
    )


def _udp_socket(netns: str) -> socket.socket:
    with in_netns(netns):
        return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)


def _measure(node: Node, client, responder, addresses: Sequence[str]) -> list[Row]:
    _exchange(client, responder, addresses, SECONDS / 2)  # to warm up
    before = node.call(time.process_time)
    probes = _exchange(client, responder, addresses, SECONDS)
    used = node.call(time.process_time) - before
    what = f"traffic to {len(addresses)} of {PEERS} peers"
    return [
        Row(what=f"{what}: share of one core", value=100 * used / SECONDS, unit="%"),
        Row(what=f"{what}: probes per second", value=probes / SECONDS, unit=""),
    ]


def _exchange(client, responder, addresses: Sequence[str], seconds: float) -> int:
    """Send traffic to these addresses and answer probes; return the number of probes."""
    probes = 0
    next_traffic = time.monotonic()
    end = next_traffic + seconds
    while (now := time.monotonic()) < end:
        if now >= next_traffic:
            next_traffic = now + TRAFFIC_INTERVAL
            for address in addresses:
                client.sendto(b"?", (address, 9))
        with suppress(TimeoutError):
            packet, own_address, _, (sender, _) = responder.recvmsg(128, 64)
            if packet[_ETHER_TYPE] == b"\x08\x06":
                reply = bytearray(packet)
                reply[_ARP_OPERATION] = 2
                responder.sendmsg([reply], own_address, 0, (sender, VXLAN_PORT))
                probes += 1
    return probes
