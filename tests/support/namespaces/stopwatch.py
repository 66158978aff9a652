"""Measurements for benchmarks and tests of scale."""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from agent.linux import rtnetlink
from support.namespaces import peers
from support.namespaces.dataplanes import planes
from support.namespaces.packets import checksum
from swarm.linux import libc
from swarm.linux.netns import in_netns, open_netns


def timed(name: str, arguments: Iterable[Any]) -> list[float]:
    """Call a data plane method with each argument; return the seconds that each call took."""
    durations = []
    for argument in arguments:
        start = time.perf_counter()
        planes[-1].call(name, argument)
        durations.append(time.perf_counter() - start)
    return durations


def timed_peers(net: Any, count: int, vtep: str) -> dict[str, float]:
    """Program remote endpoints and remove them; return the processor time of each in seconds."""
    from agent.dataplane import RemoteEndpoint

    first = net.subnets[0].cidr.network_address + 20000
    remote = [
        RemoteEndpoint(
            network_id=net.id,
            ip=first + i,
            prefixlen=net.subnets[0].cidr.prefixlen,
            mac="02:42:" + (first + i).packed.hex(":"),
            vtep=ipaddress.ip_address(vtep),
        )
        for i in range(count + 1)
    ]
    found: dict[str, float] = {}

    def measure(what: str, number: int, *call: Any) -> None:
        start = time.process_time()
        planes[-1].call(*call)
        found[what] = (time.process_time() - start) / number

    measure("programmed at once", count, "_call", peers.set_peers, net.id, remote[:-1])
    measure("unchanged", count, "_call", peers.set_peers, net.id, remote[:-1])
    measure("one more", 1, "_call", peers.put_peer, remote[-1])
    measure("checked", count, "check")
    measure("removed at once", count, "_call", peers.set_peers, net.id, [])
    return found


def timed_bare_attaches(paths: list[str]) -> list[float]:
    """Give each namespace just a veth pair and an address; return the seconds for each."""
    durations = []
    with rtnetlink.RouteSocket() as netlink:
        for number, path in enumerate(paths):
            netns = open_netns(path)
            name = f"bare{number}"
            address = ipaddress.ip_interface(f"10.99.{number >> 8}.{number & 255}/16")
            start = time.perf_counter()
            netlink.request(
                rtnetlink.create_veth(name, peer="eth0", peer_netns=netns, mtu=1450, group=1)
            )
            netlink.request(rtnetlink.set_link(netlink.index(name), up=True))
            with in_netns(netns), rtnetlink.RouteSocket() as inner:
                index = inner.index("eth0")
                up, put = rtnetlink.set_link(index, up=True), rtnetlink.put_address(index, address)
                inner.request(up, put)
            durations.append(time.perf_counter() - start)
            os.close(netns)
        netlink.request(rtnetlink.delete_link_group(1))
    return durations


def memory() -> int:
    """Return the memory of this process, bytes."""
    words = Path("/proc/self/statm").read_text(encoding="ascii").split()
    return int(words[1]) * os.sysconf("SC_PAGE_SIZE")


_held: list[socket.socket] = []


def hold_port(address: str, port: int) -> None:
    """Receive datagrams without reading them, so that overflow is dropped as late as possible."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sock.bind((address, port))
    _held.append(sock)


def release_ports() -> None:
    """Close what :func:`hold_port` has opened."""
    while _held:
        _held.pop().close()


def enter(netns: str) -> None:
    """Move into the network namespace of somebody else's container."""
    libc.setns(open_netns(netns), libc.CLONE_NEWNET)


def timed_datagrams(address: str, port: int, slices: int, each: int = 64) -> float:
    """Send datagrams of 1400 bytes; return the seconds of one, without those that were disturbed.

    Between namespaces of one machine the sender's processor does all the work, up to the receiver's
    socket.
    """
    durations = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.connect((address, port))
        send, data, clock = sender.send, bytes(1400), time.perf_counter
        for _ in range(slices):
            start = clock()
            for _ in range(each):
                send(data)
            durations.append((clock() - start) / each)
    return sorted(durations)[slices // 10]


def timed_pings(address: str, count: int) -> float:
    """Return the seconds from a request to its answer, without those that were disturbed."""
    durations = []
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as pinger:
        pinger.settimeout(1)
        pinger.connect((address, 0))
        head = struct.pack("!BBHHH", 8, 0, 0, 7, 7) + bytes(56)
        data = head[:2] + struct.pack("!H", checksum(head)) + head[4:]
        send, recv, clock = pinger.send, pinger.recv, time.perf_counter
        for _ in range(count):
            start = clock()
            send(data)
            while recv(256)[20] != 0:
                pass
            durations.append(clock() - start)
    return sorted(durations)[count // 10]
