"""TCP handshakes skip the hosts' stacks, for as long as those are known to accept them."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from netns.dataplane.test_fast_path import B6, ERRORS, B, FastPathNodes, _changed, _inject
from support.namespaces import dataplanes, packets, shell
from support.namespaces.conversations import forwarded, set_offloads, statistics
from support.namespaces.overlay import Overlay, network_of
from support.waiting import eventually, wait_until

from agent.dataplane.names import source_ports
from agent.fastpath import underlay
from agent.places import HOST
from swarm.linux.netns import in_netns

pytestmark = [
    pytest.mark.netns,
    pytest.mark.long,
    pytest.mark.skipif(not underlay.has_tcx(), reason="needs Linux 6.6"),
]

IS_TCP = ("@th,224,16 0x0800 @th,312,8 6", "@th,224,16 0x86dd @th,288,8 6")
IS_SYN = f"{IS_TCP[0]} @th,504,8 & 0x02 != 0"
"""nftables matches for the packet inside a tunnel."""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[FastPathNodes]:
    """Both hosts count the TCP packets that their firewalls see in tunnels."""
    rules = "".join(f"udp dport 4789 {match} counter name seen; " for match in IS_TCP)
    chains = "".join(
        f"chain c-{hook} {{ type filter hook {hook} priority 0; {rules}}}; "
        for hook in ("input", "output")
    )
    with contextlib.closing(Overlay(tmp_path / "w")) as world:
        site = FastPathNodes(world, network_of)
        for node in (site.one, site.two):
            node.sh(f"nft 'table ip count {{ counter seen {{ }}; {chains}}}'")
        yield site


def _seen(site: FastPathNodes) -> int:
    listings = (node.sh("nft list counter ip count seen") for node in (site.one, site.two))
    return sum(int(text.partition("packets ")[2].split()[0]) for text in listings)


def _short_connection(site: FastPathNodes, address: str = B) -> None:
    """Open, use and close a connection, whose first and last packets must pass both routers."""
    before = [forwarded(router) for router in site.routers]
    with site.talk(address) as talk:
        talk.exchange()
        for closer, receiver in ((talk.client, talk.server), (talk.server, talk.client)):
            closer.shutdown(socket.SHUT_WR)
            assert receiver.recv(1) == b""
    for router, count in zip(site.routers, before, strict=True):
        eventually(partial(forwarded, router), lambda now, count=count: now >= count + 6)


def _warm_up(site: FastPathNodes, address: str = B) -> None:
    """Return right after a connection that no host has seen."""

    def is_unseen() -> bool:
        # An entry lasts for a second, so on a busy host that of the last attempt may have expired.
        _short_connection(site, address)
        seen = _seen(site)
        _short_connection(site, address)
        return _seen(site) == seen

    wait_until(is_unseen, seconds=20, what="the hosts see every connection")


def _connects(site: FastPathNodes, listener: socket.socket, seconds: float) -> bool:
    with in_netns(site.a.netns), socket.socket() as client:
        client.settimeout(seconds)
        return client.connect_ex((B, listener.getsockname()[1])) == 0


def _listen(site: FastPathNodes) -> socket.socket:
    with in_netns(site.b.netns):
        return socket.create_server(("", 0), backlog=4096)


def test_the_hosts_see_only_the_first_handshake(site: FastPathNodes) -> None:
    """Of that, each sees the SYN and its answer, and the server's host also the ACK."""

    def first(address: str) -> int:
        for node in (site.one, site.two):
            node.plane.peers()  # empties the cache
        seen = _seen(site)
        _short_connection(site, address)
        return _seen(site) - seen

    for offloads in (True, False):
        for host in (site.one, site.two, site.a, site.b):
            set_offloads(host.netns, "eth0", on=offloads)
        for address in (B, B6):
            eventually(partial(first, address), 5, seconds=20)
            _warm_up(site, address)
    for container in (site.a, site.b):
        assert [statistics(container.netns)[name] for name in ERRORS] == [0] * len(ERRORS)


def test_a_firewall_takes_effect_under_constant_connections(site: FastPathNodes) -> None:
    """At once if the agent makes the change. Otherwise no connection keeps an entry alive."""
    places = [(node, hook) for node in (site.one, site.two) for hook in ("input", "output")]

    def table(hook: str) -> str:
        rule = f"udp dport 4789 {IS_SYN} drop"
        return f"table ip t {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}"

    with _listen(site) as listener:
        for node, hook in places:
            _warm_up(site)
            node.call(dataplanes.plane_nft, HOST, table(hook))
            assert not _connects(site, listener, 0.05)
            node.sh("nft delete table ip t")
        for node in (site.one, site.two):
            node.stop()
        for node, hook in places:
            _warm_up(site)
            node.sh(f"nft '{table(hook)}'")
            eventually(partial(_connects, site, listener, 0.2), False, seconds=20)
            assert not any(_connects(site, listener, 0.02) for _ in range(5))
            node.sh("nft delete table ip t")
    for node in (site.one, site.two):
        node.start()


def test_the_routers_rules_see_every_connection(site: FastPathNodes) -> None:
    """Even one that another program adds, which does not empty the cache."""
    with _listen(site) as listener:
        rule = f"tcp dport {listener.getsockname()[1]} drop"
        chain = f"chain c {{ type filter hook forward priority 0; {rule}; }}"
        for node in (site.one, site.two):
            node.in_router(site.net, f"nft 'table ip t {{ {chain}; }}'")
            _warm_up(site)
            assert not _connects(site, listener, 0.05)
            node.in_router(site.net, "nft delete table ip t")


def test_an_entry_admits_no_other_syn(site: FastPathNodes) -> None:
    """Those that differ in their sender, receiver or network are left to the host."""
    site.a.call(shell.set_checksum_offload, "eth0", on=False)  # so captured frames are complete
    site.one.call(packets.capture_start, "eth0")
    _warm_up(site)
    *_, syn = (f for f in site.one.call(packets.finish, "capture") if _is_syn(f))
    stranger = bytes([192, 0, 2, 77])

    def arrives(frame: bytes) -> bool:
        _warm_up(site)
        site.b.call(packets.capture_start, "eth0")
        _inject(site.one.netns, frame)
        assert site.a.ping(B, timeout=20) == 1  # behind the SYN
        return any(each.endswith(syn[84:]) for each in site.b.call(packets.finish, "capture"))

    assert arrives(syn)
    assert not arrives(_changed(syn, 26, stranger))
    assert not arrives(_changed(syn, 30, stranger))
    assert not arrives(_changed(syn, 46, b"\0\0\7"))


def _is_syn(frame: bytes) -> bool:
    return frame[62:64] == b"\x08\0" and frame[73] == socket.IPPROTO_TCP and frame[97] == 0x02


@pytest.mark.release
def test_connections_spread_over_the_devices_source_ports(site: FastPathNodes) -> None:
    """Links and CPUs are chosen by them."""
    _warm_up(site)
    site.one.call(packets.capture_start, "eth0")
    for _ in range(30):
        site.talk().close()
    syns = filter(_is_syn, site.one.call(packets.finish, "capture"))
    borrowed = [syn for syn in syns if syn[40:42] == b"\0\0"]  # they have no outer checksum
    ports = {int.from_bytes(syn[34:36]) for syn in borrowed}
    assert len(ports) > len(borrowed) // 4
    assert ports <= set(range(*source_ports(encrypted=False)))
