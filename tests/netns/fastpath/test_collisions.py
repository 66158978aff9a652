"""Two connections with the same hash take turns in the cache."""

import contextlib
import socket
import struct

import pytest
from netns.dataplane.test_fast_path import A, B, FastPathNodes
from support.namespaces.cache_slots import FAR_SIDES_LOG2, SLOTS_LOG2
from support.namespaces.conversations import Conversation
from support.namespaces.overlay import Overlay, network_of

from agent.fastpath import uplink_name
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long, pytest.mark.release]

CLIENT_PORT = 40_000


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Overlay(tmp_path / "w")) as world:
        yield FastPathNodes(world, network_of)


def _hash(place: bytes, local: tuple[str, int], remote: tuple[str, int], protocol: int) -> int:
    """Return ``hash_of`` in cache.h for an IPv4 flow."""
    addresses = b"".join(socket.inet_aton(ip).ljust(16, b"\0") for ip, _ in (local, remote))
    transport = struct.pack("!HH", local[1], remote[1]) + struct.pack("=HH", protocol, 4)
    value = 0
    for word in struct.unpack("=6Q", place + addresses + transport):
        value = (value ^ value >> 32 ^ word) * 0x9E37_79B9_7F4A_7C15 % (1 << 64)
    return value


def _index(netns: str, name: str) -> bytes:
    with in_netns(netns):
        return struct.pack("=I", socket.if_nametoindex(name))


@pytest.mark.parametrize("contested", ["slot", "hint"])
def test_a_connection_is_cached_once_its_rival_has_expired(site, contested):
    """Nothing tells the cache that a UDP socket has been closed."""
    site.a.sh(f"sysctl -qw net.ipv4.ip_local_port_range='{CLIENT_PORT} {CLIENT_PORT}'")
    router = _index(site.one.netns, uplink_name(site.net.id[:12]))
    near = router + _index(site.routers[0], "ep000000000001")
    far = bytes(4) + socket.inet_aton("192.0.2.2")

    def position(port: int, protocol: int) -> int:
        client, server = (A, CLIENT_PORT), (B, port)
        if contested == "slot":
            return _hash(near, client, server, protocol) >> 64 - SLOTS_LOG2
        return _hash(far, server, client, protocol) >> 64 - FAR_SIDES_LOG2

    udp = {position(port, socket.IPPROTO_UDP): port for port in range(1000, 5000)}
    tcp = {position(port, socket.IPPROTO_TCP): port for port in range(5000, 9000)}
    shared = min(udp.keys() & tcp.keys())
    with Conversation(site.a.netns, site.b.netns, B, udp=True, port=udp[shared]) as rival:
        assert rival.bypasses(site.routers)
        assert not rival.lacks_entry(site.routers)
        rival.exchange(rounds=2)  # renews an expired entry
        with Conversation(site.a.netns, site.b.netns, B, port=tcp[shared]) as talk:
            assert talk.bypasses(site.routers)
        assert rival.lacks_entry(site.routers[:1])
