"""Queries that skip Docker's resolver get the same answers as those that pass through it."""

import contextlib
import socketserver
import threading

import dns.exception
import dns.message
import dns.query
import dns.rrset
import pytest
from support.docker.docker_clients import docker_lab
from support.waiting import eventually

from agent.dns import redirect
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.distribution]

CUSTOM = "198.51.100.53"


class Mirror(socketserver.DatagramRequestHandler):
    """Answers with its own address and the client's."""

    def handle(self):
        reply = dns.message.make_response(dns.message.from_wire(self.packet))
        addresses = (self.server.server_address[0], self.client_address[0])
        reply.answer.append(dns.rrset.from_text(reply.question[0].name, 0, "IN", "A", *addresses))
        self.wfile.write(reply.to_wire())


@contextlib.contextmanager
def mirror(netns, address):
    with in_netns(netns):
        server = socketserver.UDPServer((address, 53), Mirror)
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


def ask(netns, name="www.site.test", *, docker=False, seconds=20):
    """Return the addresses of a name, from our server or straight from Docker's."""
    query, kind = dns.message.make_query(name, "A"), socketserver.UDPServer.socket_type
    with redirect.upstream_socket(netns, kind, redirect.ADDRESS, ordinary=not docker) as sock:
        try:
            reply = dns.query.udp(query, redirect.ADDRESS, timeout=seconds, sock=sock)
        except dns.exception.Timeout:
            return set()
    return {str(record) for rrset in reply.answer for record in rrset}


def test_containers_keep_their_servers_their_source_address_and_dockers_names():
    with docker_lab("bypass", "m1") as hosts, contextlib.ExitStack() as stack:
        hosts.form("m1")
        engine, lab = hosts.engines["m1"], hosts.lab
        assert lab.run("m1", "ip", "address", "add", CUSTOM, "dev", "lo").returncode == 0
        for address in (engine.address, CUSTOM):
            stack.enter_context(mirror(lab.state.netns("m1"), address))
        (engine.folder / "resolv.conf").write_text(f"nameserver {engine.address}\n")

        def docker(command):
            return hosts.docker("m1", *command.split())

        def start(name, flags):
            docker(f"run -d --init --name {name} {flags} busybox sleep 600")
            return engine.process_directory(name) / "ns/net"

        def check_bypass(netns, server):
            def without_docker():
                ask(netns)
                with engine.paused():
                    return ask(netns, seconds=1)

            expected = ask(netns, docker=True)
            assert server in expected
            eventually(without_docker, expected, seconds=60)

        docker("network create -d overlay --attachable blue")
        docker("network create -d overlay --attachable --internal closed")
        docker("network create local")
        closed = start("closed", "--network closed")
        ask(closed, seconds=1)
        plain = start("plain", "--network blue")
        custom = start("custom", f"--network blue --dns {CUSTOM} --link plain:link.site.test")
        check_bypass(plain, engine.address)
        check_bypass(custom, CUSTOM)
        assert ask(custom, "link.site.test") == ask(custom, "plain")
        assert not ask(closed, seconds=1)

        docker("service create -d --no-resolve-image --name job --network blue busybox sleep 600")
        hosts.until("m1", ["service", "ls", "--format", "{{.Replicas}}"], "1/1")
        task = engine.process_directory(docker("ps -q --filter name=job"))
        check_bypass(task / "ns/net", engine.address)

        docker("network connect --alias www.site.test local plain")
        docker("network connect local custom")
        on_bridge = {docker("inspect -f {{.NetworkSettings.Networks.local.IPAddress}} plain")}
        eventually(lambda: ask(custom), on_bridge)
        docker("network disconnect local custom")
        check_bypass(custom, CUSTOM)
