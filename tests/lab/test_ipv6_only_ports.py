"""Published ports and outbound access on IPv6-only hosts, with defaults and ordinary servers."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

UDP_SERVER = """
import socketserver
class Echo(socketserver.DatagramRequestHandler):
    def handle(self): self.wfile.write(self.rfile.read())
socketserver.UDPServer(("0.0.0.0", 9000), Echo).serve_forever()
"""
UDP_CLIENT = """
import socket, sys
family, kind, _, _, address = socket.getaddrinfo(sys.argv[1], 5300, type=socket.SOCK_DGRAM)[0]
sock = socket.socket(family, kind); sock.settimeout(2); sock.connect(address); sock.send(b"echo")
assert sock.recv(9) == b"echo"
"""
HTTP_CLIENT = (
    "import http.client, sys; c = http.client.HTTPConnection(sys.argv[1], 8080, timeout=2); "
    "c.request('GET', '/'); c.getresponse()"
)


def test_ports_and_outbound_access() -> None:
    """The web server listens on both IP versions, the UDP server on 0.0.0.0 only."""
    with clean_lab("ports6") as lab:
        lab.up(managers=1, workers=1, ipv6_only=True)
        cluster, entry = Cluster(lab), lab.state.require("m1").address
        create = ("service", "create", "-d", "--constraint", "node.hostname==w1")
        web = ("python3", "-m", "http.server", "--bind", "::", "80")
        cluster.swarm("m1", *create, "--name", "web", "-p", "8080:80", "--", *web)
        cluster.swarm(
            "m1", *create, "--name", "udp", "-p", "5300:9000/udp", "--", "python3", "-c", UDP_SERVER
        )
        for program in (HTTP_CLIENT, UDP_CLIENT):
            for host, address in (("w1", entry), ("m1", "::1"), ("m1", "127.0.0.1")):

                def error(host=host, address=address, program=program):
                    return lab.run(host, "python3", "-c", program, address).stderr

                wait_until(
                    lambda: not error(),
                    seconds=40,
                    what=lambda address=address: f"{address}: {error()}",
                )
        cluster.network("plain")
        cluster.swarm(
            "w1", "process", "run", "--network", "plain", "--", "python3", "-c", HTTP_CLIENT, entry
        )
