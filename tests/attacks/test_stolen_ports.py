"""Attack: a compromised worker publishes a port that the hosts use themselves, such as SSH's."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.lab.cluster import Cluster
from support.security.rogue import ingress_network, rogue

from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE, EndpointRecord, PeerRecord
from swarm.model import PortConfig, PortProtocol
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab

SSH, FREE = 22, 30022
SERVE = f"""
import socket
server = socket.create_server(("", {SSH}))
print("ready", flush=True)
while True:
    server.accept()[0].sendall(b"genuine")
"""
ASK = """
import socket, sys
print(socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=3).recv(99).decode())
"""


def test_ports_of_the_hosts_stay_theirs(cluster: Cluster, stranger: str) -> None:
    """This includes unused cluster ports, because every worker may become a manager."""
    lab = cluster.lab
    ingress = ingress_network(cluster)
    assert ingress.ipam is not None
    address = ingress.ipam.configs[0].subnet.replace(".0/24", ".250")
    record = EndpointRecord(
        name="thief",
        endpoint_ip=address,
        ingress_ports=tuple(
            PortConfig(protocol=PortProtocol.TCP, target_port=9, published_port=number)
            for number in (SSH, 2377, 7946, FREE)
        ),
    )
    peer = PeerRecord(
        endpoint_ip=f"{address}/24",
        endpoint_mac="02:42:0a:00:00:fa",
        tunnel_endpoint_ip=lab.state.require("w1").address,
    )
    entries = [(PEER_TABLE, "thief", peer.encode()), (ENDPOINT_TABLE, "thief", record.encode())]
    argv, environment = lab.argv("w2", [sys.executable, "-c", SERVE])
    server = subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True)

    def published() -> str:
        return lab.run("w2", "nft", "list", "map", "inet", "overswarm-ports", "published4").stdout

    try:
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        with rogue(cluster, "w1", ingress.id, entries):
            wait_until(lambda: str(FREE) in published(), seconds=20, what=published)
            target = lab.state.require("w2").address
            answer = lab.run(stranger, sys.executable, "-c", ASK, target, str(SSH))
            assert answer.stdout == "genuine\n", answer.stderr
            assert published().count("tcp . ") == 1, published()
    finally:
        server.kill()
        server.communicate()
