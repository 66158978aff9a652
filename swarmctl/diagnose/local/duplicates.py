"""Finds nodes whose IPv4 address a second host on this host's LAN uses, with ARP probes."""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from swarm.errors import HostError
from swarm.linux.interface_names import is_guest_interface
from swarmctl.diagnose.check import Check, failed, unknown
from swarmctl.diagnose.local import netstate

FAULT: Final = "duplicate-address"

SECONDS: Final = 0.5
"""How long to wait for answers to the probes."""

_ETH_P_ARP: Final = 0x0806
_ARPHRD_ETHER: Final = 1
_ARP: Final = struct.Struct("!8s6s4s6s4s")
"""An ARP packet: the header, and the MAC and IP address of the sender and of the target."""
_REQUEST: Final = bytes.fromhex("0001 0800 06 04 0001")
_THIS_HOST: Final = "this host"


def check_duplicates(nodes: Mapping[str, str]) -> Iterator[Check]:
    """Yield a failure for each address with several holders. ``nodes`` maps them to host names."""
    addresses = set()
    for text in nodes:
        with contextlib.suppress(ValueError):
            addresses.add(IPv4Address(text))
    try:
        holders = _find_holders(addresses)
    except PermissionError:
        yield unknown("addresses", "only root can test whether a second host has a node's address")
        return
    except (HostError, OSError) as error:
        yield unknown("addresses", f"cannot look for duplicate addresses of nodes: {error}")
        return
    for address, devices in sorted(holders.items()):
        if len(devices) > 1:
            node = nodes[str(address)]
            text = f"{address}, the address of {node}, is used by {' and '.join(sorted(devices))}"
            fix = (
                f"remove the address from the host that is not {node}; 'ip link' shows a host's MAC"
                f" addresses. If all of them belong to {node}, its address is not the cause"
            )
            yield failed("addresses", text, fix, FAULT)


def _find_holders(addresses: Collection[IPv4Address]) -> dict[IPv4Address, set[str]]:
    """Return the MAC addresses that answer for each address, and whether this host has it."""
    state = netstate.dump("links", "addresses")
    links = {link["index"]: link for link in state["links"]}
    holders: dict[IPv4Address, set[str]] = defaultdict(set)
    with contextlib.ExitStack() as stack:
        sockets = []
        for entry in state["addresses"]:
            link = links.get(entry["index"])
            if entry["family"] != socket.AF_INET or link is None:
                continue
            if is_guest_interface(link["ifname"]):
                continue
            holders[IPv4Address(entry["local"])].add(_THIS_HOST)
            subnet = IPv4Network((entry["local"], entry["prefixlen"]), strict=False)
            nearby = [address for address in addresses if address in subnet]
            if nearby and link["ifi_type"] == _ARPHRD_ETHER and link["state"] == "up":
                sockets.append(
                    stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
                )
                _send_probes(sockets[-1], link["ifname"], nearby)
        own = {link.get("address") for link in links.values()}
        for address, mac in _answers(sockets):
            if mac not in own:
                holders[address].add(mac)
    return {address: holders[address] for address in addresses}


def _send_probes(sock: socket.socket, interface: str, addresses: Collection[IPv4Address]) -> None:
    """Ask who has each address. Without a sender's address, that changes no host's ARP cache."""
    sock.bind((interface, _ETH_P_ARP))
    mac = sock.getsockname()[4]
    for address in addresses:
        probe = _ARP.pack(_REQUEST, mac, bytes(4), bytes(6), address.packed)
        sock.sendto(probe, (interface, _ETH_P_ARP, 0, 0, b"\xff" * 6))


def _answers(sockets: Collection[socket.socket]) -> Iterator[tuple[IPv4Address, str]]:
    """Yield the sender's IP and MAC address of each ARP packet that arrives in time."""
    deadline = time.monotonic() + SECONDS
    while sockets and (left := deadline - time.monotonic()) > 0:
        for sock in select.select(sockets, (), (), left)[0]:
            _, mac, address, _, _ = _ARP.unpack(sock.recv(_ARP.size).ljust(_ARP.size, b"\0"))
            yield IPv4Address(address), mac.hex(":")
