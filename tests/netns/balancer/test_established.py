"""An established connection either continues or is reset at its client, whatever the fault."""

from __future__ import annotations

import socket
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

import pytest
from support.namespaces import balancers
from support.namespaces.ingress import Ingress, six
from support.waiting import eventually

from agent.dataplane import PathState
from agent.gossip.records import EndpointRecord, Owner
from swarm.linux.netns import in_netns
from swarm.model import PortConfig, PortProtocol

pytestmark = [pytest.mark.netns, pytest.mark.long]

FAR = "10.0.1.12"
NEAR = "10.0.1.11"
VIP = "10.0.1.200"
PORT = 7000
PUBLISHED = PortConfig(protocol=PortProtocol.TCP, target_port=PORT, published_port=PORT)
TCP_REPAIR = 19
FIN_WAIT2 = bytes([5])


class ServiceClients(ExitStack):
    """Clients that reach a task on node two through node one, in every possible way."""

    def __init__(self, nodes):
        super().__init__()
        self.nodes = nodes
        self.one = nodes.one
        self.ingress = Ingress(nodes)
        self.one.call(balancers.follow_endpoints)
        task = self.ingress.task(nodes.two, FAR, "far")
        inside = self.ingress.task(nodes.one, NEAR, "near").netns
        with in_netns(task.netns):
            self.listener = self.enter_context(socket.socket(socket.AF_INET6))
        self.listener.bind(("::", PORT))
        self.listener.listen()
        self.listener.settimeout(20)
        outside = self.ingress.client.netns
        self.routes = [
            (inside, VIP),
            (inside, six(VIP)),
            (outside, "198.51.100.1"),
            (outside, "2001:db8:1::1"),
            (self.one.netns, "127.0.0.1"),
        ]
        self.announce(nodes.two, FAR, local=True)
        self.announce(self.one, FAR)
        for ip in (FAR, six(FAR)):
            record = self.one.call(balancers.peer_record, ip)
            self.one.ingress.put_peer(ip, replace(record, owner=Owner(service_id="s")))

    def announce(self, node, address, *, local=False):
        for ip, vip in ((address, VIP), (six(address), six(VIP))):
            record = EndpointRecord(
                name=address,
                service_id="s",
                endpoint_ip=ip,
                virtual_ip=vip,
                ingress_ports=(PUBLISHED,),
            )
            node.ingress.put(ip, record, local=local)

    def connect(self):
        """Return the client's and the server's socket of a new connection on each route."""
        pairs = []
        for netns, address in self.routes:
            with in_netns(netns):
                client = self.enter_context(socket.create_connection((address, PORT), timeout=30))
            server = self.enter_context(self.listener.accept()[0])
            server.settimeout(30)
            pairs.append((client, server))
        assert_continue(pairs)
        return pairs

    def each_address(self, method, *args):
        for ip in (FAR, six(FAR)):
            getattr(self.one.ingress, method)(ip, *args)

    def set_path(self, state):
        self.one.ingress.set_unreachable({self.nodes.two.vtep: state} if state else {})

    def expire_names(self):
        self.each_address("mark_peer_stale")
        self.each_address("mark_silent")
        self.each_address("remove")

    @contextmanager
    def cut(self):
        chain = "chain input { type filter hook input priority 0; udp dport 4789 drop; }"
        self.nodes.two.sh(f"nft 'table inet fault {{ {chain}; }}'")
        self.nodes.two.plane.check()  # empties the fast path's cache, which bypasses that rule
        self.set_path(PathState.LOST)
        yield
        self.nodes.two.sh("nft delete table inet fault")

    def reset_tables(self):
        return self.nodes.inside(self.one, "nft list tables").count("-resets")


@pytest.fixture
def site(nodes):
    with ServiceClients(nodes) as site:
        yield site


def assert_continue(pairs):
    """The server speaks first, because a client's packet could repair the connection."""
    for client, server in pairs:
        server.send(b"news")
        assert client.recv(4) == b"news"
        client.send(b"more")
        assert server.recv(4) == b"more"


def assert_reset(pairs):
    for client, _ in pairs:
        with pytest.raises(ConnectionResetError):
            client.recv(1)


def send(pairs):
    for client, _ in pairs:
        client.send(b"?")


def forget(pairs):
    """Close the servers' sockets without a packet, as a reboot does."""
    for _, server in pairs:
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_fault_resets_only_clients_that_wait_or_whose_server_is_gone(site, replicas):
    idle, waiting, forgotten = site.connect(), site.connect(), site.connect()
    with site.cut():
        send(waiting)
        forget(forgotten)
        if replicas == 2:
            site.announce(site.one, NEAR, local=True)
            assert_reset(waiting)
        site.expire_names()
        site.nodes.two.call(balancers.mesh_forget, "10.0.1.3")
        if replicas == 1:
            assert_reset(waiting)
        site.one.plane.check()
        assert site.one.call(balancers.drift) == 0
    site.nodes.two.call(balancers.mesh_peer, site.ingress.peers["10.0.1.3"])
    assert_continue(idle)  # before node one has noticed the repair
    site.announce(site.one, FAR)
    site.set_path(None)
    assert_reset(forgotten)
    assert_continue(idle)
    eventually(site.reset_tables, 0)


def test_listeners_are_reset_when_their_backend_is_removed(site):
    """Also after a half-close, but not if the server has already closed the connection."""
    listening, half_closed, finished = site.connect(), site.connect(), site.connect()
    for client, server in half_closed:
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""
    for client, server in finished:
        server.shutdown(socket.SHUT_WR)
        assert client.recv(1) == b""
        # A delayed acknowledgement would arrive after the removal, and be answered with a reset.
        eventually(partial(server.getsockopt, socket.IPPROTO_TCP, socket.TCP_INFO, 1), FIN_WAIT2)
        server.close()
    forget(listening + half_closed)
    site.each_address("remove")
    assert_reset(listening + half_closed)
    for client, _ in finished:
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0


def test_listeners_are_reset_when_an_absent_backend_loses_its_route(site):
    listening = site.connect()
    with site.cut():
        site.expire_names()
        site.each_address("put_peer", None)
        assert_reset(listening)
        eventually(site.reset_tables, 0)


def test_a_restarted_agent_resets_the_listeners_of_a_backend_that_stays_absent(site):
    listening = site.connect()
    with site.cut():
        site.expire_names()
        site.one.call(balancers.balancer_restart, site.nodes.net.id, 0.5)
        assert_reset(listening)
        eventually(site.reset_tables, 0)
