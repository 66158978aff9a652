"""Every hop remembers a connection for long enough. The tests read timers instead of waiting."""

from __future__ import annotations

import re
import socket
from pathlib import Path

import pytest
from netns.fastpath.test_balancer import VIP, VIP6, _reset, _service
from netns.fastpath.test_mesh import CLIENTS, OTHER_NODE, Mesh
from support.namespaces.conversations import Conversation
from support.waiting import wait_until

from agent.dataplane.kernel import half_closed
from agent.dataplane.plan import timeouts
from agent.fastpath import tracking
from agent.linux import conntrack, sysctl
from agent.policy.outbound import USED_TIMEOUT
from swarm.linux.netns import in_netns, in_new_netns
from swarm.linux.nftables import Nftables

pytestmark = [pytest.mark.netns, pytest.mark.long]


def lifetimes(talk, hops):
    """Return the remaining seconds of a connection, wherever it is tracked."""
    client_port = talk.client.getsockname()[1]
    published, target = talk.client.getpeername()[1], talk.server.getsockname()[1]
    protocol = "tcp" if talk.client.type == socket.SOCK_STREAM else "udp"
    pattern = rf"{protocol} +\d+ (\d+) .*sport={client_port} dport=(?:{published}|{target}) "
    found = []
    for hop in hops:
        with in_netns(hop):
            table = Path("/proc/thread-self/net/nf_conntrack").read_text()
        found += map(int, re.findall(pattern, table))
    assert found
    return found


def check_half_close(nodes, talk, hops, closer, receiver_netns):
    receiver = talk.server if closer is talk.client else talk.client
    talk.exchange(rounds=5)
    with in_netns(receiver_netns), Nftables() as nft:
        lose_one_fin = "tcp flags & fin != 0 numgen inc mod 1000 0 drop"
        nft.run(
            f"table inet t {{ chain c {{ type filter hook input priority 0; {lose_one_fin}; }}; }}"
        )
        closer.shutdown(socket.SHUT_WR)
        assert receiver.recv(1) == b""
        nft.run("delete table inet t")

    def is_corrected():
        for node in (nodes.one, nodes.two):
            assert not node.plane.check().failures
        receiver.send(b"a")
        assert closer.recv(1) == b"a"
        return min(lifetimes(talk, hops)) > 3000

    wait_until(is_corrected, seconds=30, what="a hop would forget the connection early")
    receiver.shutdown(socket.SHUT_WR)
    assert closer.recv(1) == b""
    assert_nothing_recorded(hops)


def assert_nothing_recorded(hops):
    for hop in hops:
        with in_netns(hop), Nftables() as nft:
            assert not half_closed._recorded(nft)


def test_a_repeated_fin_does_not_end_a_connection_to_a_service(nodes):
    client, server, routers = _service(nodes)
    with Conversation(client, server, VIP) as talk:
        check_half_close(nodes, talk, routers, talk.client, server)
    with Conversation(client, server, VIP6) as talk:
        check_half_close(nodes, talk, routers, talk.server, client)
    with Conversation(client, server, VIP) as talk:
        talk.client.shutdown(socket.SHUT_WR)
        assert talk.server.recv(1) == b""
        _reset(talk.server, talk.client)
        assert_nothing_recorded(routers)


def test_every_hop_of_the_mesh_remembers_quiet_clients(nodes):
    mesh = Mesh(nodes)
    hops = [nodes.one.netns, nodes.two.netns, *mesh.routers]
    for path, seconds in timeouts.TCP_SYSCTLS:  # These nodes do not raise their limits.
        nodes.one.sh(f"sysctl -w {path}={seconds}")
    for client, entry in ((mesh.client.netns, OTHER_NODE), (nodes.one.netns, "127.0.0.1")):
        with mesh.talk(entry, client=client) as talk:
            check_half_close(nodes, talk, hops, talk.client, mesh.task.netns)
    for entry in CLIENTS:

        def outlasts_the_task(entry=entry):
            with mesh.talk(entry, udp=True) as talk:
                talk.exchange()
                return min(lifetimes(talk, hops)) > timeouts.UDP_CLIENT_MINUTES * 60 + 1

        wait_until(outlasts_the_task, seconds=30, what="a hop would forget the client early")
    assert nodes.one.sh("sysctl -n net.netfilter.nf_conntrack_udp_timeout") == "30\n"
    usage = nodes.one.plane.conntrack_usage()
    assert usage.keys() == {"", nodes.net.id}
    assert all(0 < table.entries < table.limit for table in usage.values())


def test_our_timers_agree_with_the_kernels_defaults():
    def default(state):
        return int(sysctl.read(f"net/netfilter/nf_conntrack_tcp_timeout_{state}"))

    with in_new_netns():
        assert default("established") == int(USED_TIMEOUT.removesuffix("d")) * 86400
        assert default("established") == int(tracking._ESTABLISHED)
        assert default("close") == conntrack.RESET_TIMEOUT
        assert default("unacknowledged") == default("max_retrans") == tracking.UNANSWERED_TIMEOUT
        assert default("unacknowledged") >= timeouts.FIRST_FIN_TIMEOUT > 2 * default("time_wait")


def test_an_element_without_remaining_time_is_skipped():
    """An element that expires during the listing looks like one in a set without timeouts."""
    end = "ipv4_addr . inet_service"
    with in_new_netns(), Nftables() as nft:
        nft.run(f"table {timeouts.NAME} {{ set s {{ type {end} . {end}; }}; }}")
        nft.run(f"add element {timeouts.NAME} s {{ 10.0.0.1 . 1 . 10.0.0.2 . 2 }}")
        assert not half_closed._recorded(nft)
