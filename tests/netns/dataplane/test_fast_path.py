"""The fast path carries established connections, and only what the ordinary path would carry.

A packet has taken it if it has arrived although no router has forwarded it. tests/kernel runs some
of these tests, too.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import json
import select
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from functools import partial
from typing import Any

import pytest
from netns.dataplane.test_docker import introduce, with_engine
from netns.dataplane.test_gateways import GatewayNodes
from support.namespaces import dataplanes, packets, shell, wire
from support.namespaces.conversations import Conversation, forwarded, set_offloads, statistics
from support.namespaces.overlay import Overlay
from support.namespaces.peers import remove_peer
from support.waiting import eventually

from agent.dataplane.names import router_mac
from agent.fastpath import UPLINK, libbpf, tunnels, underlay, uplink_name
from agent.linux.rtnetlink import RouteSocket
from agent.places import HOST
from swarm.linux.netns import in_netns
from swarm.reports.facts import FAST_PATH_DISABLED
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.netns
long = pytest.mark.long

A, B, B6 = "10.0.1.2", "10.0.1.3", "fd00:1::3"
ERRORS = ("TcpInErrs", "UdpInErrors", "Udp6InErrors", "IpInHdrErrors", "Ip6InHdrErrors")


class FastPathNodes:
    """Container a on node one, and b on node two."""

    def __init__(self, world: Overlay, network: Any, **more: Any) -> None:
        self.world, self.net = world, network(1, "10.0.1.0/24", "fd00:1::/64")
        self.one, self.two = world.pair(self.net, **more)
        self.a = world.attach(self.one, self.net, f"{A}/24", "fd00:1::2/64")
        self.b = world.attach(self.two, self.net, f"{B}/24", f"{B6}/64")
        world.gossip()
        self.routers = [node.router(self.net) for node in (self.one, self.two)]

    def talk(self, address: str = B, *, udp: bool = False) -> Conversation:
        return Conversation(self.a.netns, self.b.netns, address, udp=udp)

    @contextlib.contextmanager
    def cached(self, address: str = B, *, udp: bool = True) -> Any:
        """Yield a connection that has just taken the fast path on both nodes."""
        with self.talk(address, udp=udp) as talk:
            assert talk.bypasses(self.routers), self.one.call(dataplanes.plane_fast_path)
            yield talk

    def restart(self, node: Any, **settings: Any) -> None:
        node.settings = replace(node.settings, **settings)
        node.restart()
        node.plane.reconcile(self.world.wanted(node, self.net))


@pytest.fixture
def site(world: Overlay, network: Any) -> FastPathNodes:
    return FastPathNodes(world, network)


@pytest.fixture
def without_tcx(world: Overlay, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that are created afterwards use a ``clsact`` qdisc, as before Linux 6.6."""
    create = world._node

    def node(*args: Any, **kwargs: Any) -> Any:
        created = create(*args, **kwargs)
        created.call(dataplanes.forget_tcx)
        return created

    monkeypatch.setattr(world, "_node", node)


def _attached(node: Any) -> set[str]:
    """Return the names of the programs on the tcx hooks of a node's interface."""
    with in_netns(node.netns):
        index = socket.if_nametoindex("eth0")
        places = (underlay.INGRESS, underlay.EGRESS)
        return {name for place in places for name in libbpf.tcx_programs(index, place.tcx)}


def test_connections_take_it_with_and_without_offloads(site: FastPathNodes) -> None:
    """Without offloads, the receivers verify every checksum."""
    for offloads in (True, False):
        for node in (site.one, site.two):
            set_offloads(node.netns, "eth0", on=offloads)
        for address in (B, B6):
            with site.cached(address, udp=False) as talk:
                assert talk.bypasses(site.routers, 30_000)
            with site.cached(address) as talk:
                assert talk.bypasses(site.routers, 1401)
                talk.exchange(4000, 3)  # in fragments
    for container in (site.a, site.b):
        assert [statistics(container.netns)[name] for name in ERRORS] == [0] * len(ERRORS)
    assert site.one.call(dataplanes.plane_fast_path) == "on"
    assert site.one.plane.check().drift == 0


def test_connections_within_a_node(site: FastPathNodes) -> None:
    """The containers count their packets, the tunnels do not, and the router's rules hold."""
    near = site.world.attach(site.one, site.net, "10.0.1.9/24", "fd00:1::9/64")

    def counted() -> list[int]:
        links = (json.loads(box.sh("ip -j -s link show eth0"))[0] for box in (site.a, near))
        return [link["stats64"][way]["bytes"] for link in links for way in ("rx", "tx")]

    for address, headers in (("10.0.1.9", 66), ("fd00:1::9", 86)):
        with Conversation(site.a.netns, near.netns, address) as talk:
            assert talk.bypasses(site.routers, 30_000)
            before = counted()
            talk.exchange(1300, 200)
            growth = [after - start for after, start in zip(counted(), before, strict=True)]
            assert growth == pytest.approx([200 * (1300 + headers)] * 4, rel=0.07)
    assert site.one.plane.counters(site.net.id).tx_packets < 100
    with Conversation(site.a.netns, near.netns, "10.0.1.9", udp=True) as talk:
        assert talk.bypasses(site.routers, 1401)
        talk.exchange(4000, 3)  # in fragments
        chain = "chain c { type filter hook forward priority 0; ip saddr 10.0.1.9 drop; }"
        site.one.call(dataplanes.plane_nft, site.net.id, f"table inet t {{ {chain}; }}")
        before = forwarded(site.routers[0])
        for _ in range(5):
            assert talk.arrives(seconds=20)
            assert not talk.arrives(reply=True, seconds=0.01)
        assert forwarded(site.routers[0]) - before >= 5
    site.one.call(dataplanes.plane_nft, site.net.id, "delete table inet t")


def _finish(closer: socket.socket, receiver: socket.socket) -> None:
    closer.shutdown(socket.SHUT_WR)
    assert receiver.recv(1) == b""


@long
def test_a_half_closed_connection_returns_to_the_cache(site: FastPathNodes) -> None:
    def streams(talk: Conversation) -> bool:
        before = [forwarded(router) for router in site.routers]
        for _ in range(8):
            assert talk.arrives(reply=True, seconds=20)
        return before == [forwarded(router) for router in site.routers]

    def returns_at_once() -> bool:
        with site.cached(udp=False) as talk:
            _finish(talk.client, talk.server)
            for _ in range(20):
                talk.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
                if streams(talk):
                    return True
        return False

    wait_until(returns_at_once, seconds=20, what="the data takes the ordinary path")


@long
def test_a_change_also_stops_closing_packets(site: FastPathNodes) -> None:
    """In the router and on the host, on either node."""
    for node, (scope, hook) in itertools.product(
        (site.one, site.two), ((site.net.id, "forward"), (HOST, "input"), (HOST, "output"))
    ):
        with site.cached(udp=False) as talk:
            closer, receiver = talk.client, talk.server
            if (node is site.one) == (hook == "input"):
                closer, receiver = receiver, closer
            chain = f"chain c {{ type filter hook {hook} priority 0; policy drop; }}"
            node.call(dataplanes.plane_nft, scope, f"table inet t {{ {chain}; }}")
            closer.shutdown(socket.SHUT_WR)
            assert not select.select([receiver], [], [], 0.05)[0]
            node.call(dataplanes.plane_nft, scope, "delete table inet t")
            assert receiver.recv(1) == b""


def test_every_change_takes_effect_at_once(site: FastPathNodes) -> None:
    """The agent does not know that any of these concerns the cache."""
    one, net = site.one, site.net

    def refused(talk: Conversation, *directions: bool) -> None:
        assert not any(talk.arrives(reply=reply, seconds=0.02) for reply in directions)

    with site.cached() as talk:
        one.in_worker(remove_peer, net.id, ipaddress.ip_address(B))
        refused(talk, False)
    site.world.gossip()
    for scope, hook in ((net.id, "forward"), (HOST, "input")):
        with site.cached() as talk:
            chain = f"chain c {{ type filter hook {hook} priority 0; policy drop; }}"
            one.call(dataplanes.plane_nft, scope, f"table inet t {{ {chain}; }}")
            refused(talk, True)
        one.call(dataplanes.plane_nft, scope, "delete table inet t")
    one.in_worker(remove_peer, net.id, ipaddress.ip_address(B6))
    with site.cached() as talk:  # node two is no member any more
        one.in_worker(remove_peer, net.id, ipaddress.ip_address(B))
        one.plane.set_members([], complete=True)
        one.plane.check()
        refused(talk, True)


@long
def test_a_firewall_takes_effect_while_the_agent_is_down(site: FastPathNodes) -> None:
    """New connections are cached without the agent, and a busy one does not keep its entry."""
    for node in (site.one, site.two):
        site.world.kill(node)
    one = site.world.nodes[0]
    for hook, reply in (("input", True), ("output", False)):
        with Conversation(site.a.netns, site.b.netns, B, udp=True) as talk:
            assert talk.bypasses(site.routers)
            one.sh(
                f"nft 'table ip t {{ chain c {{ type filter hook {hook} priority 0; drop; }}; }}'"
            )

            def is_cut(talk: Conversation = talk, reply: bool = reply) -> bool:
                talk.arrives(reply=not reply)
                return not talk.arrives(reply=reply)

            wait_until(is_cut, seconds=20, what="the entry does not expire")
            assert not any(talk.arrives(reply=reply, seconds=0.02) for _ in range(20))
        one.sh("nft delete table ip t")
    site.world.nodes[0].start()


@long
def test_one_direction_is_not_enough(site: FastPathNodes) -> None:
    with site.talk(udp=True) as talk:
        before = [forwarded(router) for router in site.routers]
        assert all(talk.arrives(seconds=20) for _ in range(50))
        assert [forwarded(router) - 50 for router in site.routers] == before


def _frames(site: FastPathNodes, talk: Conversation, sender: Any) -> list[bytes]:
    """Return the underlay datagrams that a node sends for a connection until it is cached."""
    site.one.call(packets.capture_start, "eth0")
    site.one.plane.peers()  # empties the cache
    assert talk.bypasses(site.routers)
    ports = {struct.pack("!H", end.getsockname()[1]) for end in (talk.client, talk.server)}
    return [
        each
        for each in site.one.call(packets.finish, "capture")
        if each[26:30] == sender.vtep.packed and {each[84:86], each[86:88]} == ports
    ]


def _inject(netns: str, frame: bytes) -> None:
    with in_netns(netns), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
        sender.bind(("eth0", 0))
        sender.send(frame)


def _changed(frame: bytes, offset: int, value: bytes) -> bytes:
    """Return a frame with other bytes, and a correct outer IP checksum."""
    frame = frame[:offset] + value + frame[offset + len(value) :]
    header = frame[14:24] + b"\0\0" + frame[26:34]
    return frame[:24] + struct.pack("!H", wire._sum(header)) + frame[26:]


@long
def test_an_entry_admits_nothing_else(site: FastPathNodes, network: Any) -> None:
    """Packets that differ from a cached connection's only in their sender or network."""
    for container in (site.a, site.b):
        container.call(
            shell.set_checksum_offload, "eth0", on=False
        )  # so captured frames are complete
    other = network(2, "10.0.1.0/24")
    site.one.plane.put_network(other)
    neighbour = site.world.attach(site.one, site.net, "10.0.1.9/24")
    twin = site.world.attach(site.one, other, f"{A}/24")
    with site.cached() as talk:
        inbound, outbound = (_frames(site, talk, each)[-1] for each in (site.two, site.one))

        def arrives(sender: Any, frame: bytes, receiver: socket.socket) -> bool:
            assert talk.bypasses(site.routers)
            _inject(sender.netns, frame)
            assert (talk.server if receiver is talk.client else talk.client).send(b"end")
            first = receiver.recv(100)
            assert first == b"end" or receiver.recv(100) == b"end"
            return first != b"end"

        assert arrives(site.two, inbound, talk.client)
        for name, frame in {
            "no member": _changed(inbound, 26, bytes([192, 0, 2, 77])),
            "to another host": _changed(inbound, 30, bytes([192, 0, 2, 77])),
            "to another MAC": _changed(inbound, 0, b"\x02\0\0\0\0\x07"),
            "another VNI": _changed(inbound, 46, min(other.vnis).to_bytes(3, "big")),
            "another port": _changed(inbound, 36, b"\x12\xb6"),
            "another VLAN": inbound[:12] + b"\x81\0\0\x07" + inbound[12:],
            "damaged": inbound[:-1] + bytes([inbound[-1] ^ 1]),
        }.items():
            assert not arrives(site.two, frame, talk.client), name
        for container, net, expected in (
            (site.a, site.net, True),
            (neighbour, site.net, False),
            (twin, other, False),
        ):
            frame = bytes.fromhex(router_mac(net.id).replace(":", "")) + outbound[56:]
            assert arrives(container, frame, talk.server) == expected


@long
def test_packets_look_like_those_of_the_ordinary_path(site: FastPathNodes) -> None:
    """Only the outer IP id and the outer checksums may differ.

    The TTL is kept, and ECN is copied.
    """
    site.a.call(shell.set_checksum_offload, "eth0", on=False)
    with site.talk(udp=True) as talk:
        talk.client.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, 0xB9)
        first, *_, last = _frames(site, talk, site.one)
        for part in (slice(18), slice(20, 24), slice(26, 40), slice(42, 68), slice(70, 74)):
            assert first[part] == last[part]
        assert wire._sum(last[14:34]) == wire._sum(last[64:84]) == 0


@long
def test_a_packet_that_is_too_large_for_the_path_is_fragmented(site: FastPathNodes) -> None:
    site.one.sh("ip route replace 192.0.2.2 dev eth0 mtu 1300")
    site.two.sh("ip route replace 192.0.2.1 dev eth0 mtu 1300")
    site.one.call(packets.capture_start, "eth0")
    with site.cached() as talk:
        talk.client.setsockopt(socket.IPPROTO_IP, 10, 0)  # IP_PMTUDISC_DONT
        talk.server.setsockopt(socket.IPPROTO_IP, 10, 0)
        talk.exchange(1400, 10)
    assert max(map(len, site.one.call(packets.finish, "capture"))) <= 1314


@long
def test_what_a_container_forwards_can_be_segmented(site: FastPathNodes) -> None:
    behind = site.world.container()
    site.b.sh(
        f"ip link add in0 type veth peer name eth0 netns {behind.process.pid}; "
        "ip addr add 172.16.0.1/24 dev in0; ip link set in0 up; sysctl -qw net.ipv4.ip_forward=1; "
        "nft 'table ip t { chain c { type nat hook prerouting priority 0; dnat to 172.16.0.2; }; }'"
    )
    behind.sh(
        "ip addr add 172.16.0.2/24 dev eth0; ip link set eth0 up; "
        "ip route add default via 172.16.0.1"
    )
    set_offloads(site.b.netns, "in0", on=False)
    with Conversation(site.a.netns, behind.netns, B) as talk:
        assert talk.bypasses(site.routers)
        talk.exchange(30_000, 20)
    (link,) = json.loads(site.b.sh("ip -j -s link show in0"))
    assert link["stats64"]["tx"]["dropped"] == statistics(behind.netns)["TcpInErrs"] == 0


@long
def test_subnets_with_different_vnis(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "10.0.2.0/24")
    one, two = world.pair(net)
    a, b = world.attach(one, net, f"{A}/24"), world.attach(two, net, "10.0.2.2/24")
    world.gossip()
    with Conversation(a.netns, b.netns, "10.0.2.2") as talk:
        assert talk.bypasses([one.router(net), two.router(net)])


@long
def test_the_counters_include_it_and_survive_a_restart(site: FastPathNodes) -> None:
    def counted() -> tuple[int, ...]:
        traffic, (peer,) = site.one.plane.counters(site.net.id), site.one.plane.peers()
        (link,) = json.loads(site.a.sh("ip -j -s link show eth0"))
        return (*astuple(traffic)[:4], peer.received_bytes, link["stats64"]["rx"]["packets"])

    with site.cached() as talk:
        before = counted()
        # Large enough to outweigh the path probes that follow a restart.
        talk.exchange(1000, 500)
        site.restart(site.one)
        talk.exchange(1000, 500)
        growth = [after - each for after, each in zip(counted(), before, strict=True)]
    expected = [1000, 1_028_000, 1000, 1_028_000, 1_078_000, 1000]
    assert growth == pytest.approx(expected, rel=0.03)  # with ARP and path probes


@long
def test_no_datagram_is_lost_across_restarts(site: FastPathNodes) -> None:
    """Turning the fast path off and on also leaves the other program's filter alone."""
    site.one.sh("tc qdisc replace dev eth0 clsact")
    site.one.sh("tc filter add dev eth0 ingress prio 1 u32 match ip dport 1 0xffff classid 1:1")
    with site.cached() as talk, ThreadPoolExecutor(1) as pool:
        stop = threading.Event()

        def chatter() -> int:
            for rounds in range(10_000_000):
                if stop.is_set():
                    break
                numbers = [b"%d" % (8 * rounds + i) for i in range(8)]
                for sender, receiver in ((talk.client, talk.server), (talk.server, talk.client)):
                    for number in numbers:
                        sender.send(number)
                    assert sorted(receiver.recv(20) for _ in numbers) == sorted(numbers)
            return rounds

        rounds = pool.submit(chatter)
        try:
            site.restart(site.one)
            site.restart(site.one, fast_path=False)
            assert site.one.call(dataplanes.plane_fast_path) == f"off: {FAST_PATH_DISABLED}"
            assert "overswarm" not in site.one.sh("tc filter show dev eth0 ingress")
            assert UPLINK not in site.one.in_router(site.net, "ip link")
            with in_netns(site.routers[0]), RouteSocket() as netlink:
                assert not any(tunnels.program_ids(netlink, dict(socket.if_nameindex())).values())
            site.restart(site.one, fast_path=True)
        finally:
            stop.set()
        assert rounds.result() > 0
        assert talk.bypasses(site.routers)
    marker = site.one.settings.run_dir / "fast-path"  # Compatibility with 0.13: it reads this file.
    assert marker.read_bytes() == b"mesh"
    site.one.plane.destroy()
    assert not marker.exists()
    assert "u32" in site.one.sh("tc filter show dev eth0 ingress")
    assert "bpf" not in site.one.sh(
        "for way in ingress egress; do tc filter show dev eth0 $way; done"
    )


@long
@pytest.mark.usefixtures("watching", "without_tcx")
def test_nothing_is_left_and_damage_is_repaired(world: Overlay, network: Any) -> None:
    site = FastPathNodes(world, network)
    one, far = site.one, uplink_name(site.net.id[:12])
    for command in (f"ip link del {far}", f"ip link set {far} down"):
        one.sh(command)
        wait_until(
            lambda: f"{far}@" in one.sh("ip link show up"), seconds=20, what="nobody notices"
        )
        one.plane.default_mtu()  # behind the repair
        with site.cached():
            pass
    in_router, port = partial(one.in_router, site.net), "ep000000000001"
    for run, damage, show, expected in (
        (one.sh, "qdisc del dev eth0 clsact", "filter show dev eth0 ingress", "bpf"),
        (one.sh, f"qdisc del dev {far} clsact", f"filter show dev {far} ingress", "bpf"),
        (in_router, "filter del block 1", "filter show block 1", "bpf"),
        (in_router, f"qdisc del dev {port} clsact", f"qdisc show dev {port}", "clsact"),
    ):
        run(f"tc {damage}")
        wait_until(
            lambda run=run, show=show, expected=expected: expected in run(f"tc {show}"),
            seconds=20,
            what=f"nobody notices 'tc {damage}'",
        )
        one.plane.default_mtu()
        with site.cached():
            pass
    one.plane.destroy()
    assert "clsact" not in one.sh("tc qdisc")
    assert far not in one.sh("ip link")


@long
@pytest.mark.usefixtures("without_tcx")
def test_a_node_says_why_it_uses_the_ordinary_path(world: Overlay, network: Any) -> None:
    def reason(site: FastPathNodes) -> str:
        with site.talk() as talk:
            assert not talk.bypasses(site.routers[:1], attempts=5)
        return site.one.call(dataplanes.plane_fast_path)

    site = FastPathNodes(world, network)
    site.one.sh("tc qdisc del dev eth0 clsact; tc qdisc add dev eth0 ingress")
    site.one.plane.check()
    assert "eth0 has an 'ingress' qdisc" in reason(site)
    site.one.sh("tc qdisc del dev eth0 ingress")
    site.one.plane.check()
    with site.cached():
        assert site.one.call(dataplanes.plane_fast_path) == "on"
    site.one.call(dataplanes.forget_programs)
    site.restart(site.one)
    assert "built without it; install clang" in reason(site)


@long
def test_a_floating_address_leaves_its_holder_at_once(world: Overlay, network: Any) -> None:
    """Whichever node hears of the move first, the former holder receives nothing more.

    Only its own node checks its source address, and so stops it from sending. With TCP, Nagle's
    algorithm would hold the reply back, whatever the nodes do.
    """
    site = GatewayNodes(world, network)
    client, holder = site.clients[1], site.gateways[0]
    routers = [node.router(site.net) for node in site.nodes]
    holder.sh("ip addr add 10.0.1.100/24 dev eth0")
    moved = {ipaddress.ip_network("10.0.1.100"): ipaddress.ip_address("10.0.1.5")}
    holders_node, _ = site.nodes
    for node in site.nodes:
        site.route(4, "10.0.1.100")
        with Conversation(
            client.netns, holder.netns, "10.0.1.100", udp=True, bound="10.0.1.100"
        ) as talk:
            assert talk.bypasses(routers)
            node.plane.set_routes(site.net.id, moved)
            assert not talk.arrives(seconds=0.05)
            if node is holders_node:
                assert not talk.arrives(reply=True, seconds=0.05)


@long
def test_an_engines_bridge_is_a_peer(world: Overlay, network: Any) -> None:
    net = network(1)
    ours, engine = with_engine(world, net)
    a, b = world.attach(ours, net, f"{A}/24"), engine.container(f"{B}/24")
    introduce(world, ours, engine)
    for offloads in (True, False):
        for node in (ours, engine.node):
            set_offloads(node.netns, "eth0", on=offloads)
        with Conversation(b.netns, a.netns, A) as talk:
            assert talk.bypasses([ours.router(net)], 30_000)


@long
def test_a_new_uplink_causes_no_check_of_the_host(site: FastPathNodes, network: Any) -> None:
    def changed_links() -> set[str]:
        return site.one.in_worker(dataplanes.changed_host_links)

    other = network(2)
    uplink = uplink_name(other.id[:12])
    site.one.plane.put_network(other)
    assert uplink not in changed_links()
    site.one.sh(f"ip link set {uplink} down")
    assert uplink in changed_links()


@long
def test_it_outlives_the_last_outbound_interface(site: FastPathNodes) -> None:
    """The host's interfaces are then deleted as a group."""
    site.world.attach(site.one, site.net, "10.0.1.9/24", out=True)
    with site.cached() as talk:
        site.one.plane.detach(list(site.world.endpoints)[-1])
        assert talk.bypasses(site.routers)


@long
@pytest.mark.skipif(not underlay.has_tcx(), reason="needs Linux 6.6")
@pytest.mark.usefixtures("watching")
def test_the_administrator_can_shape_incoming_traffic(world: Overlay, network: Any) -> None:
    """The place of the qdisc is free, and its filters see cached packets, too."""
    site = FastPathNodes(world, network)
    one, both = site.one, {"from_underlay", "to_underlay"}
    site.restart(one)
    assert _attached(one) == both
    for qdisc, parent, left in (
        ("handle ffff: ingress", "parent ffff:", {"to_underlay"}),
        ("clsact", "ingress", set()),
    ):
        one.sh(f"tc qdisc add dev eth0 {qdisc}")
        eventually(lambda: _attached(one), left)
        with site.cached() as talk:
            one.sh(
                f"tc filter add dev eth0 {parent} protocol ip u32 match ip dport 4789 "
                f"0xffff classid :1"
            )
            assert not talk.bypasses(site.routers[:1], attempts=3)  # a match ends the search
        one.sh(f"tc qdisc del dev eth0 {qdisc}")
        eventually(lambda: _attached(one), both)
    with site.cached():
        assert one.call(dataplanes.plane_fast_path) == "on"
    one.plane.destroy()
    assert not _attached(one)
    assert "clsact" not in one.sh("tc qdisc")


@long
def test_packets_from_a_bridge_are_scrubbed(site: FastPathNodes) -> None:
    """A veth does that.

    Before Linux 6.15, a packet that skips it keeps the host's connection tracking entry.
    """
    one = site.one
    one.sh(
        "ip link add br0 up type bridge; ip addr flush dev eth0; ip link set eth0 master br0;"
        " ip addr add 192.0.2.1/24 dev br0"
    )
    site.two.sh("ip neigh flush dev eth0")

    def sent() -> int:
        (link,) = json.loads(one.in_router(site.net, "ip -j -s link show ep000000000001"))
        return link["stats64"]["tx"]["packets"]

    def skips_the_port(talk: Conversation) -> bool:
        before = sent()
        talk.exchange(rounds=200)
        return sent() - before < 200

    for release, skips in (("6.14.0", False), ("6.15.0", True)):
        one.call(dataplanes.pretend_release, release)
        site.restart(one)
        with site.cached() as talk:
            assert skips_the_port(talk) == skips
