"""Configures a lab's links, addresses and routes in the calling thread's network namespace."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from swarm.errors import HostError
from swarm.linux.ipv6 import kernel_has_ipv6

_RT_SCOPE_UNIVERSE: Final = 0

_BRIDGE_MAC: Final = "02:6c:61:62:00:01"


def prepare() -> None:
    """Bring up loopback in a new network namespace, and enable IPv6 if the kernel has it."""
    with _netlink() as netlink:
        netlink.link("set", index=1, state="up")
    if not kernel_has_ipv6():
        return
    Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("0")
    # Without duplicate address detection, IPv6 addresses are usable at once.
    for scope in ("all", "default"):
        Path(f"/proc/sys/net/ipv6/conf/{scope}/accept_dad").write_text("0")


def add_bridge(name: str, mtu: int) -> None:
    # A bridge without an address of its own takes the lowest of its ports. Adding a host could then
    # make the ARP caches of all others wrong.
    with _netlink() as netlink:
        netlink.link("add", ifname=name, kind="bridge", address=_BRIDGE_MAC)
        netlink.link("set", index=_index(netlink, name), mtu=mtu)


def add_veth(name: str, peer: str, peer_netns: int, mtu: int, peer_mac: str = "") -> None:
    """Create a veth pair whose other end is in the namespace with the descriptor ``peer_netns``."""
    other = {"ifname": peer, "net_ns_fd": peer_netns, "mtu": mtu}
    if peer_mac:
        other["address"] = peer_mac
    with _netlink() as netlink:
        netlink.link("add", ifname=name, kind="veth", mtu=mtu, peer=other)


def plug(name: str, bridge: str) -> None:
    with _netlink() as netlink:
        netlink.link("set", index=_index(netlink, name), master=_index(netlink, bridge), state="up")


def move(name: str, netns: int) -> None:
    with _netlink() as netlink:
        netlink.link("set", index=_index(netlink, name), net_ns_fd=netns)


def delete(name: str) -> None:
    with _netlink() as netlink:
        netlink.link("del", index=_index(netlink, name))


def mac(name: str) -> str:
    with _netlink() as netlink:
        (link,) = netlink.get_links(_index(netlink, name))
        return str(link.get("address"))


def configure(name: str, addresses: Sequence[str], gateway: str = "") -> None:
    """Bring a link up, replace its global addresses (in CIDR form), and set the default route."""
    with _netlink() as netlink:
        index = _index(netlink, name)
        # Delete first, because removing a primary IPv4 address also removes the secondary ones.
        for old in list(netlink.get_addr(index=index)):
            if old["scope"] == _RT_SCOPE_UNIVERSE:
                netlink.addr(
                    "del", index=index, address=old.get("address"), prefixlen=old["prefixlen"]
                )
        for new in addresses:
            address, _, length = new.partition("/")
            netlink.addr("add", index=index, address=address, prefixlen=int(length))
        netlink.link("set", index=index, state="up")
        if gateway:
            everything = "::/0" if ":" in gateway else "0.0.0.0/0"
            netlink.route("replace", dst=everything, gateway=gateway, oif=index, proto="boot")


def _index(netlink: Any, name: str) -> int:
    indexes = netlink.link_lookup(ifname=name)
    if not indexes:
        raise HostError(f"the lab's interface {name} is missing: run 'swarm lab down'")
    return int(indexes[0])


@contextmanager
def _netlink() -> Iterator[Any]:
    from pyroute2 import IPRoute, NetlinkError  # slow to import

    try:
        with IPRoute() as netlink:
            yield netlink
    except NetlinkError as error:
        raise HostError(f"cannot set up the lab's network: {error.args[1]}") from error
