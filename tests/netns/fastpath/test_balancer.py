"""Connections through a virtual address on the fast path.

tests/kernel runs some of these tests, too.
"""

from __future__ import annotations

import itertools
import socket
import struct
from dataclasses import replace
from ipaddress import ip_address

import pytest
from support.namespaces import wire
from support.namespaces.balanced import Nodes
from support.namespaces.conversations import Conversation, forwarded, set_offloads, statistics
from support.waiting import wait_until

from agent.fastpath import libbpf, tracking, underlay
from agent.linux import conntrack
from agent.linux.netlink import NETLINK_NETFILTER, Message, NetlinkSocket, attributes
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

pytestmark = [pytest.mark.netns, pytest.mark.long]

VIP, VIP6, BACKEND, BACKEND6 = "10.0.1.100", "fd00:1::100", "10.0.1.3", "fd00:1::3"


def _service(nodes: Nodes) -> tuple[str, str, list[str]]:
    """Return the namespaces of a client, of a remote backend, and of both routers."""
    client = nodes.box(nodes.one, "10.0.1.2/24", "fd00:1::2/64")
    server = nodes.box(nodes.two, f"{BACKEND}/24", f"{BACKEND6}/64")
    nodes.service(VIP, BACKEND)
    nodes.service(VIP6, BACKEND6)
    return client.netns, server.netns, [nodes.router(nodes.one), nodes.router(nodes.two)]


def test_virtual_addresses_are_translated_until_the_backend_is_removed(nodes: Nodes) -> None:
    client, server, routers = _service(nodes)
    for offloads in (True, False):  # without them, the receivers verify every checksum
        for netns in (nodes.one.netns, nodes.two.netns):
            set_offloads(netns, "eth0", on=offloads)
        for vip in (VIP, VIP6):
            for udp, size in ((False, 30_000), (True, 1001)):
                with Conversation(client, server, vip, udp=udp) as talk:
                    assert talk.bypasses(routers)
                    assert talk.bypasses(routers, size)
    for netns in (client, server):
        errors = statistics(netns)
        assert errors["TcpInErrs"] == errors["UdpInErrors"] == errors["Udp6InErrors"] == 0
    with Conversation(client, server, VIP, udp=True) as talk:
        assert talk.bypasses(routers)
        nodes.gone(VIP, BACKEND)
        assert not talk.arrives()


def test_a_backend_on_the_clients_node(nodes: Nodes) -> None:
    """If it is the client itself, the router translates both addresses."""
    client = nodes.box(nodes.one, "10.0.1.2/24", "fd00:1::2/64").netns
    server = nodes.box(nodes.one, f"{BACKEND}/24", f"{BACKEND6}/64").netns
    routers = [nodes.router(nodes.one)]
    for netns in (client, server):
        set_offloads(netns, "eth0", on=False)
    for vip, backend in ((VIP, BACKEND), (VIP6, BACKEND6)):
        nodes.local(nodes.one, vip, backend)
        for netns, udp in itertools.product((client, server), (False, True)):
            with Conversation(netns, server, vip, udp=udp) as talk:
                assert talk.bypasses(routers, 1001)
        nodes.await_no_connections(backend)
        with Conversation(client, server, vip, udp=True) as talk:
            assert talk.bypasses(routers)
            nodes.gone(vip, backend)
            assert not talk.arrives(seconds=0.02)


def test_the_handshake_is_enough_for_the_cache_and_for_tracking(nodes: Nodes) -> None:
    client, server, routers = _service(nodes)

    def is_cached_at_once() -> bool:
        with Conversation(client, server, VIP) as talk:
            is_cached = talk.bypasses(routers, attempts=1)
            assert all(max(_timeouts(router)) > 4 * 24 * 3600 for router in routers)
            return is_cached

    wait_until(is_cached_at_once, seconds=20, what="first requests take the ordinary path")
    nodes.await_no_connections(BACKEND)


def test_it_pauses_when_the_agent_does_not_keep_up_with_resets(nodes: Nodes) -> None:
    client, server, routers = _service(nodes)
    with in_netns(nodes.one.netns), RouteSocket() as netlink:
        _, program = underlay.find(netlink)
    nodes.one.stop()
    with libbpf.maps_of(program) as maps:
        for number in range(tracking.MAX_RESETS - 1):
            libbpf.update(maps["resets"], number.to_bytes(tracking._RESET.size, "big"), b"\0")
        for _ in range(2):
            with Conversation(client, server, VIP) as talk:
                assert talk.bypasses(routers)
                _reset(talk.client, talk.server)
        with Conversation(client, server, VIP) as talk:
            assert not talk.bypasses(routers[:1], attempts=3)
        assert len(tracking.take(maps["resets"])) == tracking.RESETS_PER_STEP
    nodes.one.start()


def _timeouts(router: str) -> list[int]:
    """Return the seconds for which a router keeps each open TCP connection."""
    with in_netns(router), NetlinkSocket(NETLINK_NETFILTER) as netlink:
        bodies = netlink.dump(Message(conntrack._GET, 0, bytes(4)))
    return [
        int.from_bytes(attributes(each, 4)[7], "big")
        for each in bodies
        if conntrack.parse(each).open
    ]


def test_connection_tracking_copes_with_the_packets_that_it_misses(nodes: Nodes) -> None:
    """Conntrack keeps an idle connection, sees its end, and translates an out-of-window reset."""
    client, server, routers = _service(nodes)
    with Conversation(client, server, VIP) as talk:
        assert talk.bypasses(routers, 30_000)
        before = forwarded(routers[0])
        talk.exchange(1)
        nodes.one.plane.check()  # empties the cache
        assert talk.arrives(seconds=20)
        talk.exchange(1)
        assert forwarded(routers[0]) > before
        assert min(_timeouts(routers[0])) > 4 * 24 * 3600
        assert talk.bypasses(routers)
    nodes.await_no_connections(BACKEND)
    for vip, backend, by_client in ((VIP, BACKEND, False), (VIP6, BACKEND6, True)):
        with Conversation(client, server, vip) as talk:
            assert talk.bypasses(routers)
            _reset(*(talk.client, talk.server)[:: 1 if by_client else -1])
        nodes.await_no_connections(backend)


def _reset(sender: socket.socket, receiver: socket.socket) -> None:
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sender.close()
    with pytest.raises(ConnectionResetError):
        receiver.recv(1)


def test_only_a_reset_that_ends_a_connection_expires_its_entry(nodes: Nodes) -> None:
    """Not one that another container forges, nor one after which the connection continues."""
    client, server, routers = _service(nodes)
    neighbour = nodes.box(nodes.one, "10.0.1.9/24")
    with Conversation(client, server, VIP) as talk:
        ends = (talk.client.getsockname(), talk.client.getpeername())
        segment = struct.pack("!HHIIBBHI", ends[0][1], ends[1][1], 7, 0, 0x50, 0x04, 0, 0)
        packet = wire._ipv4(*(ip_address(each[0]) for each in ends), socket.IPPROTO_TCP, segment)
        for sender, continues in ((neighbour.netns, False), (client, True)):
            assert talk.bypasses(routers)
            with in_netns(sender), socket.socket(socket.AF_INET, socket.SOCK_RAW, 255) as raw:
                raw.sendto(packet, (VIP, 0))
            assert neighbour.ping("10.0.1.1", timeout=20) == 1  # behind the reset
            if continues:
                talk.exchange()
            nodes.one.plane.check()
            assert min(_timeouts(routers[0])) > 4 * 24 * 3600


def test_a_reset_arrives_after_the_sequence_numbers_have_wrapped(nodes: Nodes) -> None:
    """To connection tracking, which has missed 2 GiB, it seems to be from the past."""
    client, server, routers = _service(nodes)
    with Conversation(client, server, VIP) as talk:
        assert talk.bypasses(routers)
        buffer, left = bytearray(1 << 18), 9 << 28
        while left > 0:
            sent = talk.server.send(buffer)
            left -= sent
            while sent:
                sent -= talk.client.recv_into(buffer)
        _reset(talk.server, talk.client)


def test_unanswered_data_shortens_an_entrys_life_as_it_would_without_the_cache(
    nodes: Nodes,
) -> None:
    """On both nodes, and only until the peer is back."""
    client, server, routers = _service(nodes)

    def lifetimes() -> list[int]:
        for node in (nodes.one, nodes.two):
            node.plane.check()
        return [each for router in routers for each in _timeouts(router)]

    with Conversation(client, server, VIP) as talk:
        assert talk.bypasses(routers, 30_000)
        with in_netns(client), Nftables() as nft:
            nft.run("table ip t { chain c { type filter hook input priority 0; drop; }; }")
            talk.server.send(b"news")
            wait_until(lambda: max(lifetimes()) <= 300, seconds=60, what="the entries stay")
            nft.run("delete table ip t")
        talk.client.settimeout(120)  # until the next retransmission
        talk.client.send(b"back")
        assert (talk.server.recv(4), talk.client.recv(4)) == (b"back", b"news")
        talk.exchange()
        assert min(lifetimes()) > 4 * 24 * 3600


def test_the_kernels_timeouts_return_when_it_is_turned_off(nodes: Nodes) -> None:
    """An open connection must not suffer from the acknowledgements that conntrack has missed."""
    client, server, routers = _service(nodes)
    one = nodes.one
    with Conversation(client, server, VIP) as talk:
        assert talk.bypasses(routers, 30_000)
        one.settings = replace(one.settings, fast_path=False)
        one.restart()
        setting = "sysctl -n net.netfilter.nf_conntrack_tcp_timeout_unacknowledged"
        assert nodes.inside(one, setting) == "300\n"
        talk.exchange()
        wait_until(lambda: min(_timeouts(routers[0])) > 300, seconds=20, what="it seems dead")
