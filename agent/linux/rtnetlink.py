"""Reads and configures links, addresses, routes and neighbours through rtnetlink.

The functions encode requests for :meth:`NetlinkSocket.request`; :class:`RouteSocket` reads.

Source: Linux ``include/uapi/linux/{rtnetlink,if_link,if_addr,neighbour,fib_rules,veth}.h``.
"""

from __future__ import annotations

import errno
import functools
import ipaddress
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.linux.netlink import (
    CREATE,
    CREATE_OR_REPLACE,
    NETLINK_ROUTE,
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_REPLACE,
    NOT_FOUND,
    OWN_FDB_STATE,
    Message,
    NetlinkError,
    NetlinkSocket,
    attribute,
    attributes,
    nested,
    to_int,
    to_text,
)
from swarm.util.ip import IPAddress, IPInterface, IPNetwork

LOOPBACK: Final = 1
"""Index of ``lo`` in every namespace."""

AF_BRIDGE: Final = 7
FAMILY: Final = {4: 2, 6: 10}
"""AF_INET and AF_INET6 by IP version."""

RTN_UNICAST = 1
RTN_LOCAL = 2
RTN_UNREACHABLE = 7
RTN_THROW = 9
RT_TABLE_MAIN = 254
RT_TABLE_LOCAL = 255
NUD_NOARP = 0x40
NUD_PERMANENT = 0x80
NTF_SELF = 0x02
NTF_MASTER = 0x04
NTF_EXT_LEARNED = 0x10
NTF_STICKY = 0x40

NEWLINK = 16
DELLINK = 17
_GETLINK = 18
_SETLINK = 19
NEWADDR = 20
DELADDR = 21
_GETADDR = 22
NEWROUTE = 24
DELROUTE = 25
GETROUTE = 26
NEWNEIGH = 28
DELNEIGH = 29
_GETNEIGH = 30
NEWRULE = 32
DELRULE = 33
_GETRULE = 34
_SETNEIGHTBL = 67
_GETNETCONF = 82
NETCONF_IFINDEX = 1
NETCONF_FORWARDING = 2
_NETCONF_ALL = 0xFFFF_FFFF

_IFF_UP: Final = 1
_IFF_NOARP: Final = 0x80
_IFLA_ADDRESS = 1
_IFLA_IFNAME = 3
_IFLA_MTU = 4
_IFLA_LINK = 5
_IFLA_MASTER = 10
_IFLA_LINKINFO = 18
_IFLA_IFALIAS = 20
_IFLA_STATS64 = 23
_IFLA_AF_SPEC = 26
_IFLA_GROUP = 27
_IFLA_NET_NS_FD = 28
_IFLA_EXT_MASK = 29
_IFLA_LINK_NETNSID = 37
_RTEXT_FILTER_SKIP_STATS = 8
_NEWLINKPROP = 108
_IFLA_PROP_LIST = 52
_IFLA_ALT_IFNAME = 53
_IFLA_INFO_KIND = 1
_IFLA_INFO_DATA = 2
_IFLA_INFO_SLAVE_KIND = 4
_IFLA_INFO_SLAVE_DATA = 5
_IFLA_BR_MCAST_SNOOPING = 23
_IFLA_BRPORT_LEARNING = 8
_IFLA_BRPORT_GROUP_FWD_MASK = 31
_IFLA_BRPORT_ISOLATED = 33
_ALL_BUT_PAUSE = 0xFFFD  # of the group addresses 01:80:c2:00:00:0x
_VETH_INFO_PEER = 1
_IFLA_VXLAN_ID = 1
_IFLA_VXLAN_LOCAL = 4
_IFLA_VXLAN_LEARNING = 7
_IFLA_VXLAN_UDP_CSUM = 18
_IFLA_VXLAN_PORT_RANGE = 10
_IFLA_VXLAN_PROXY = 11
_IFLA_VXLAN_PORT = 15
_IFLA_VXLAN_LOCAL6 = 17
_IFLA_VXLAN_DF = 29
_IFLA_INET6_CONF = 2
_DEVCONF_DISABLE_IPV6 = 26
_IFLA_INET6_ADDR_GEN_MODE = 8
_NO_ADDRESSES = b"\1"  # IN6_ADDR_GEN_MODE_NONE
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_BROADCAST = 4
_IFA_FLAGS = 8
_IFA_F_NODAD = 0x02
_IFA_F_NOPREFIXROUTE = 0x200
RTA_DST = 1
_RTA_SRC = 2
_RTA_IIF = 3
_RTA_OIF = 4
_RTA_GATEWAY = 5
_RTA_MULTIPATH = 9
_RTA_TABLE = 15
_RTA_MARK = 16
_RTA_VIA = 18
_RTA_PRIORITY: Final = 6
_RTNH_F_ONLINK: Final = 4
_RTM_F_CLONED: Final = 0x200
_RTM_F_FIB_MATCH: Final = 0x2000
_SCOPE_UNIVERSE = 0
_SCOPE_LINK = 253
_SCOPE_HOST = 254
_NDA_DST = 1
_NDA_LLADDR = 2
_NDTA_NAME = 1
_NDTA_PARMS = 6
_NDTPA_IFINDEX = 1
_NDTPA_RETRANS_TIME = 5
_NDTPA_MCAST_PROBES = 11
_FRA_SRC = 2
_FRA_IIFNAME = 3
_FRA_GOTO = 4
_FRA_PRIORITY = 6
_FRA_FWMARK = 10
_FRA_TABLE = 15
_FRA_FWMASK = 16
_FR_ACT_TO_TBL = 1
_FR_ACT_GOTO = 2
_FRA_SUPPRESS_PREFIXLEN = 14

_EXISTS: Final = frozenset({errno.EEXIST})

_IFINFO = struct.Struct("=BxHiII")
_IFADDR = struct.Struct("=BBBBi")
_RTMSG = struct.Struct("=BBBBBBBBI")
_NDMSG = struct.Struct("=BxxxiHBB")
_PORTS = struct.Struct("!HH")
_STATS = struct.Struct("=4Q")


def _mac(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def _ifinfo(index: int = 0, flags: int = 0) -> bytes:
    return _IFINFO.pack(0, 0, index, flags, flags)


# --- links -----------------------------------------------------------------------------------


def create_veth(
    name: str,
    *,
    peer: str,
    peer_netns: int,
    mtu: int,
    mac: str = "",
    peer_mac: str = "",
    group: int = 0,
) -> Message:
    """Create a veth pair with ``peer`` in the namespace ``peer_netns``. Both ends start down."""
    other = [_ifinfo(), attribute(_IFLA_IFNAME, peer), attribute(_IFLA_MTU, mtu)]
    other.append(attribute(_IFLA_NET_NS_FD, peer_netns))
    if peer_mac:
        other.append(attribute(_IFLA_ADDRESS, _mac(peer_mac)))
    return _create("veth", name, nested(_VETH_INFO_PEER, *other), mtu=mtu, mac=mac, group=group)


def create_vxlan(
    name: str,
    *,
    vni: int,
    port: int,
    local: IPAddress,
    source_ports: tuple[int, int],
    netns: int,
    mtu: int,
    mac: str,
    group: int,
    dont_fragment: bool = False,
    checksum: bool = True,
    learns: bool = False,
) -> Message:
    """Create a VXLAN device in the namespace ``netns``. Its UDP socket stays in this one.

    With ``dont_fragment``, routers drop packets that are too large for them instead of fragmenting
    them. Without ``checksum``, IPv4 packets have no UDP checksum.
    """
    local_attribute = _IFLA_VXLAN_LOCAL if local.version == 4 else _IFLA_VXLAN_LOCAL6
    data = [
        attribute(_IFLA_VXLAN_ID, vni),
        attribute(local_attribute, local),
        attribute(_IFLA_VXLAN_LEARNING, bytes([learns])),
        attribute(_IFLA_VXLAN_PORT, port.to_bytes(2, "big")),
        attribute(_IFLA_VXLAN_PORT_RANGE, _PORTS.pack(*source_ports)),
    ]
    if dont_fragment:
        data.append(attribute(_IFLA_VXLAN_DF, b"\1"))
    if not checksum:
        data.append(attribute(_IFLA_VXLAN_UDP_CSUM, b"\0"))
    return _create("vxlan", name, *data, mtu=mtu, mac=mac, group=group, netns=netns)


def create_proxy_vxlan(name: str, *, vni: int, port: int, mtu: int, group: int) -> Message:
    """Create a VXLAN device that answers ARP and NDP from its neighbour entries."""
    data = (
        attribute(_IFLA_VXLAN_ID, vni),
        attribute(_IFLA_VXLAN_LEARNING, b"\0"),
        attribute(_IFLA_VXLAN_PROXY, b"\1"),
        attribute(_IFLA_VXLAN_PORT, port.to_bytes(2, "big")),
    )
    return _create("vxlan", name, *data, mtu=mtu, group=group)


def create_bridge(name: str, *, mac: str, group: int) -> Message:
    """Create a bridge that floods multicast, whatever groups its ports have joined."""
    return _create("bridge", name, attribute(_IFLA_BR_MCAST_SNOOPING, b"\0"), mac=mac, group=group)


def set_master(index: int, master: int) -> Message:
    """Add a link to the bridge with the index ``master``, or remove it from its bridge with 0."""
    return Message(_SETLINK, 0, _ifinfo(index) + attribute(_IFLA_MASTER, master))


def set_bridge_port(index: int, *, isolated: bool, learns: bool) -> Message:
    """Configure a bridge's port. It also passes on link-local protocols such as LLDP and LACP."""
    data = nested(
        _IFLA_INFO_SLAVE_DATA,
        attribute(_IFLA_BRPORT_ISOLATED, bytes([isolated])),
        attribute(_IFLA_BRPORT_LEARNING, bytes([learns])),
        attribute(_IFLA_BRPORT_GROUP_FWD_MASK, struct.pack("=H", _ALL_BUT_PAUSE)),
    )
    info = nested(_IFLA_LINKINFO, attribute(_IFLA_INFO_SLAVE_KIND, "bridge"), data)
    return Message(NEWLINK, 0, _ifinfo(index) + info)


def _create(
    kind: str,
    name: str,
    *data: bytes,
    mtu: int = 0,
    mac: str = "",
    group: int = 0,
    netns: int | None = None,
) -> Message:
    info = attribute(_IFLA_INFO_KIND, kind), nested(_IFLA_INFO_DATA, *data)
    body = _ifinfo() + attribute(_IFLA_IFNAME, name) + nested(_IFLA_LINKINFO, *info)
    if mtu:
        body += attribute(_IFLA_MTU, mtu)
    if mac:
        body += attribute(_IFLA_ADDRESS, _mac(mac))
    if group:
        body += attribute(_IFLA_GROUP, group)
    if netns is not None:
        body += attribute(_IFLA_NET_NS_FD, netns)
    return Message(NEWLINK, CREATE, body)


def set_link(
    index: int,
    *,
    up: bool = False,
    without_arp: bool = False,
    mtu: int | None = None,
    mac: str | None = None,
    alias: str | None = None,
) -> Message:
    """Build a request that changes a link's settings."""
    flags = (_IFF_UP if up else 0) | (_IFF_NOARP if without_arp else 0)
    body = _ifinfo(index, flags)
    if mtu is not None:
        body += attribute(_IFLA_MTU, mtu)
    if mac is not None:
        body += attribute(_IFLA_ADDRESS, _mac(mac))
    if alias is not None:
        body += attribute(_IFLA_IFALIAS, alias)
    return Message(_SETLINK, 0, body)


def prevent_link_local(index: int) -> Message:
    """Build a request that keeps a link from getting an IPv6 link-local address when it comes up.

    It also succeeds if the kernel lacks IPv6, or the link's MTU is too small for that.
    """
    none = attribute(_IFLA_INET6_ADDR_GEN_MODE, _NO_ADDRESSES)
    body = _ifinfo(index) + nested(_IFLA_AF_SPEC, nested(FAMILY[6], none))
    return Message(_SETLINK, 0, body, accepted=frozenset({errno.EAFNOSUPPORT}))


def set_down(index: int) -> Message:
    """Build a request that takes a link down."""
    return Message(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, _IFF_UP))


def rename_link(index: int, name: str) -> tuple[Message, Message]:
    """Rename a link that is up. It goes down in between, which Linux before 6.2 requires."""
    up = _ifinfo(index, _IFF_UP) + attribute(_IFLA_IFNAME, name)
    return set_down(index), Message(_SETLINK, 0, up)


def add_altname(index: int, name: str) -> Message:
    """Give a link an alternative name; this does nothing before Linux 5.5."""
    names = nested(_IFLA_PROP_LIST, attribute(_IFLA_ALT_IFNAME, name))
    unsupported = frozenset({errno.EOPNOTSUPP})
    return Message(_NEWLINKPROP, 0, _ifinfo(index) + names, accepted=unsupported)


def loopback_up() -> None:
    """Bring ``lo`` up in the calling thread's network namespace."""
    with RouteSocket() as netlink:
        netlink.request(set_link(LOOPBACK, up=True))


def delete_link(name: str) -> Message:
    return Message(DELLINK, 0, _ifinfo() + attribute(_IFLA_IFNAME, name), accepted=NOT_FOUND)


def delete_link_group(group: int) -> Message:
    """Delete all links of an interface group."""
    return Message(DELLINK, 0, _ifinfo() + attribute(_IFLA_GROUP, group), accepted=NOT_FOUND)


def set_arp_retries(index: int, *, interval: int, attempts: int) -> Message:
    """Set the number of ARP attempts on a link, and their ``interval`` in milliseconds."""
    parameters = (
        attribute(_NDTPA_IFINDEX, index),
        attribute(_NDTPA_RETRANS_TIME, struct.pack("=Q", interval)),
        attribute(_NDTPA_MCAST_PROBES, attempts),
    )
    body = struct.pack("=Bxxx", FAMILY[4]) + attribute(_NDTA_NAME, "arp_cache")
    return Message(_SETNEIGHTBL, NLM_F_REPLACE, body + nested(_NDTA_PARMS, *parameters))


# --- addresses, routes, neighbours -----------------------------------------------------------


def put_address(index: int, address: IPInterface, *, prefix_route: bool = True) -> Message:
    """Build a request that adds an address to a link, skipping IPv6 duplicate address detection.

    With ``prefix_route`` the kernel also adds a route to the subnet.
    """
    flags = _IFA_F_NODAD if address.version == 6 else 0
    if not prefix_route:
        flags |= _IFA_F_NOPREFIXROUTE
    body = _address(index, address) + attribute(_IFA_FLAGS, flags)
    # Some programs read the broadcast address.
    if address.version == 4 and address.network.prefixlen < 31:
        body += attribute(_IFA_BROADCAST, address.network.broadcast_address)
    return Message(NEWADDR, CREATE_OR_REPLACE, body)


def delete_address(index: int, address: IPInterface) -> Message:
    return Message(DELADDR, 0, _address(index, address), accepted=NOT_FOUND)


def _address(index: int, address: IPInterface) -> bytes:
    family = FAMILY[address.version]
    length = address.network.prefixlen
    header = _IFADDR.pack(family, length, 0, _SCOPE_UNIVERSE, index)
    return header + attribute(_IFA_LOCAL, address.ip) + attribute(_IFA_ADDRESS, address.ip)


def put_route(
    target: IPNetwork,
    *,
    protocol: int,
    index: int | None = None,
    via: IPAddress | None = None,
    kind: int = RTN_UNICAST,
    table: int = RT_TABLE_MAIN,
    onlink: bool = False,
    metric: int = 0,
    tos: int = 0,
) -> Message:
    """Add a route, or replace the one with the same target and metric.

    Local routes always go into the local table. ``protocol`` identifies the route's owner. With
    ``onlink``, the next hop needs no route. With ``tos``, it matches only that type of service.
    """
    scope = _SCOPE_UNIVERSE
    if kind == RTN_LOCAL:
        scope = _SCOPE_HOST
        table = RT_TABLE_LOCAL
    elif kind == RTN_THROW or (index is not None and via is None):
        scope = _SCOPE_LINK
    family = FAMILY[target.version]
    short_table = table if table < 256 else 0
    flags = _RTNH_F_ONLINK if onlink else 0
    body = _RTMSG.pack(
        family, target.prefixlen, 0, tos, short_table, protocol, scope, kind, flags
    ) + attribute(RTA_DST, target.network_address)
    if not short_table:
        body += attribute(_RTA_TABLE, table)
    if index is not None:
        body += attribute(_RTA_OIF, index)
    if via is not None:
        body += attribute(_RTA_GATEWAY, via)
    if metric:
        body += attribute(_RTA_PRIORITY, metric)
    return Message(NEWROUTE, CREATE_OR_REPLACE, body)


def delete_route(
    target: IPNetwork,
    *,
    protocol: int,
    index: int | None = None,
    via: IPAddress | None = None,
    kind: int = RTN_UNICAST,
    table: int = RT_TABLE_MAIN,
    metric: int = 0,
    tos: int = 0,
) -> Message:
    """Delete the route that :func:`put_route` adds with the same arguments.

    Without a ``metric``, it deletes the matching route that has the lowest one.
    """
    put = put_route(
        target,
        protocol=protocol,
        index=index,
        via=via,
        kind=kind,
        table=table,
        metric=metric,
        tos=tos,
    )
    return Message(DELROUTE, 0, put.body, accepted=NOT_FOUND)


def append_loopback_route(index: int, *, protocol: int) -> Message:
    """Add a local route that accepts packets from a link after DNAT to ``::1``.

    The kernel looks for a local route on the device that the packet came from. Packets that are
    addressed to ``::1`` on the wire are dropped earlier. The route stays behind that of ``lo``, and
    goes with its link.

    Source: Linux ``net/ipv6/route.c`` (``ip6_route_input_lookup``, ``rt6_need_strict``),
    ``ip6_input.c``.
    """
    target = ipaddress.ip_network("::1/128")
    route = put_route(target, protocol=protocol, index=index, kind=RTN_LOCAL)
    return route._replace(flags=NLM_F_CREATE | NLM_F_APPEND, accepted=_EXISTS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A policy routing rule that selects a table by mark, source address or inbound interface.

    Only the bits in ``mask`` are compared. Routes with a prefix shorter than ``min_length`` are
    ignored. With ``goto``, the table is 0, and the search continues at that priority.
    """

    version: int
    table: int
    priority: int
    mark: int = 0
    mask: int = 0
    source: IPAddress | None = None
    min_length: int = 0
    inbound: str = ""
    goto: int = 0


def create_rule(rule: Rule) -> Message:
    return Message(NEWRULE, CREATE, _rule(rule), accepted=_EXISTS)


def delete_rule(rule: Rule) -> Message:
    return Message(DELRULE, 0, _rule(rule), accepted=NOT_FOUND)


def _rule(rule: Rule) -> bytes:
    length = 0 if rule.source is None else rule.source.max_prefixlen
    action = _FR_ACT_GOTO if rule.goto else _FR_ACT_TO_TBL
    body = _RTMSG.pack(FAMILY[rule.version], 0, length, 0, 0, 0, 0, action, 0)
    body += attribute(_FRA_TABLE, rule.table) + attribute(_FRA_PRIORITY, rule.priority)
    if rule.goto:
        body += attribute(_FRA_GOTO, rule.goto)
    if rule.inbound:
        body += attribute(_FRA_IIFNAME, rule.inbound)
    if rule.mark or rule.mask:
        body += attribute(_FRA_FWMARK, rule.mark) + attribute(_FRA_FWMASK, rule.mask)
    if rule.source is not None:
        body += attribute(_FRA_SRC, rule.source)
    if rule.min_length:
        body += attribute(_FRA_SUPPRESS_PREFIXLEN, rule.min_length - 1)
    return body


def put_neighbour(
    index: int, ip: IPAddress, mac: str, *, state: int = NUD_PERMANENT, flags: int = 0
) -> Message:
    """Add or replace a neighbour entry."""
    body = _NDMSG.pack(FAMILY[ip.version], index, state, flags, 0) + attribute(_NDA_DST, ip)
    return Message(NEWNEIGH, CREATE_OR_REPLACE, body + attribute(_NDA_LLADDR, _mac(mac)))


def delete_neighbour(index: int, ip: IPAddress) -> Message:
    body = _NDMSG.pack(FAMILY[ip.version], index, 0, 0, 0) + attribute(_NDA_DST, ip)
    return Message(DELNEIGH, 0, body, accepted=NOT_FOUND)


def put_fdb_entry(index: int, mac: str, vtep: IPAddress) -> Message:
    """Set the tunnel endpoint to which a VXLAN device sends frames for a MAC address."""
    return Message(NEWNEIGH, CREATE_OR_REPLACE, _fdb_entry(index, mac, vtep))


def append_fdb_entry(index: int, mac: str, vtep: IPAddress) -> Message:
    """Add a tunnel endpoint to a VXLAN device's flood list for a multicast MAC address."""
    return Message(NEWNEIGH, NLM_F_CREATE | NLM_F_APPEND, _fdb_entry(index, mac, vtep))


def delete_fdb_entry(index: int, mac: str, vtep: IPAddress) -> Message:
    return Message(DELNEIGH, 0, _fdb_entry(index, mac, vtep), accepted=NOT_FOUND)


def put_bridge_entry(index: int, mac: str) -> Message:
    """Pin a MAC address to a bridge's port."""
    return Message(NEWNEIGH, CREATE_OR_REPLACE, _bridge_entry(index, mac))


def delete_bridge_entry(index: int, mac: str) -> Message:
    not_a_port = {errno.EOPNOTSUPP}  # the entry went when the link left its bridge
    return Message(DELNEIGH, 0, _bridge_entry(index, mac), accepted=NOT_FOUND | not_a_port)


def _bridge_entry(index: int, mac: str) -> bytes:
    header = _NDMSG.pack(AF_BRIDGE, index, NUD_NOARP, NTF_MASTER | NTF_STICKY, 0)
    return header + attribute(_NDA_LLADDR, _mac(mac))


def _fdb_entry(index: int, mac: str, vtep: IPAddress) -> bytes:
    header = _NDMSG.pack(AF_BRIDGE, index, OWN_FDB_STATE, NTF_SELF, 0)
    return header + attribute(_NDA_DST, vtep) + attribute(_NDA_LLADDR, _mac(mac))


# --- reading ---------------------------------------------------------------------------------


class PortSettings(NamedTuple):
    """The settings of a bridge's port, and the index of that bridge."""

    master: int
    isolated: bool
    learns: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A network interface as reported by the kernel.

    Attributes:
        group: its interface group.
        peer: index of a veth's other end, in that end's namespace.
        parent: index of the link that it is stacked on, if that is in the same namespace.
        vni, port, local, source_ports, learns: set for VXLAN devices.
        bridge_port: set if it is in a bridge.
        ipv6: whether IPv6 is enabled on it.
        counters: rx packets, tx packets, rx bytes, tx bytes; only from :meth:`RouteSocket.link`.
    """

    index: int
    name: str
    up: bool
    mtu: int
    mac: str
    alias: str
    kind: str
    group: int = 0
    peer: int = 0
    parent: int = 0
    vni: int = 0
    port: int = 0
    local: IPAddress | None = None
    source_ports: tuple[int, int] = (0, 0)
    learns: bool = False
    uses_arp: bool = True
    bridge_port: PortSettings | None = None
    ipv6: bool = False
    counters: tuple[int, int, int, int] = (0, 0, 0, 0)

    def sends_through(self, lower: Link) -> bool:
        """Return whether this link is ``lower``, or a bridge or macvlan on top of it."""
        is_its_bridge = lower.bridge_port is not None and lower.bridge_port.master == self.index
        is_stacked = self.parent == lower.index and self.kind != "veth"
        return self.index == lower.index or is_its_bridge or is_stacked


class RouteEntry(NamedTuple):
    """A route as reported by the kernel.

    Attributes:
        ifindex: the index of the outgoing link, or 0 if there is none. For a multipath route, this
            is the link of the first next hop.
        direct: whether the destination is reachable without a gateway.
        metric: among the routes to one target, the lowest metric wins.
    """

    target: IPNetwork
    ifindex: int
    via: IPAddress | None
    kind: int
    protocol: int
    table: int = RT_TABLE_MAIN
    direct: bool = False
    metric: int = 0


class NeighbourEntry(NamedTuple):
    """A neighbour (``ip`` is its address) or FDB entry (``ip`` is the tunnel endpoint)."""

    ifindex: int
    state: int
    mac: str
    ip: IPAddress | None


class RouteSocket(NetlinkSocket):
    """Reads the links, addresses, routes and neighbours of the namespace it was created in."""

    def __init__(self) -> None:
        super().__init__(NETLINK_ROUTE)

    def link(self, name: str) -> Link | None:
        """Return the link called ``name``, or None if it does not exist."""
        body = self._link(name)
        return None if body is None else parse_link(body)

    def find_index(self, name: str) -> int:
        """Return the index of a link, or 0 if it does not exist.

        That is much faster than decoding the whole link.
        """
        body = self._link(name)
        return 0 if body is None else int(_IFINFO.unpack_from(body)[2])

    def _link(self, name: str) -> bytes | None:
        return self.get(Message(_GETLINK, 0, _ifinfo() + attribute(_IFLA_IFNAME, name)))

    def index(self, name: str) -> int:
        """Return the index of a link.

        Raises:
            NetlinkError: it does not exist.
        """
        index = self.find_index(name)
        if not index:
            raise NetlinkError(f"there is no interface {name}", errno.ENODEV)
        return index

    def links(self, indexes: Iterable[int] | None = None) -> list[Link]:
        """Return all links, or those of ``indexes`` that exist, without reading the others."""
        mask = attribute(_IFLA_EXT_MASK, _RTEXT_FILTER_SKIP_STATS)
        if indexes is None:
            return [parse_link(body) for body in self.dump(Message(_GETLINK, 0, _ifinfo() + mask))]
        requests = (
            Message(_GETLINK, 0, _ifinfo(index) + mask) for index in sorted(indexes) if index
        )
        return [parse_link(body) for body in map(self.get, requests) if body is not None]

    def links_of_kind(self, kind: str) -> list[Link]:
        """Return the links of one kind, such as ``vxlan``, without reading the others."""
        body = _ifinfo() + nested(_IFLA_LINKINFO, attribute(_IFLA_INFO_KIND, kind))
        body += attribute(_IFLA_EXT_MASK, _RTEXT_FILTER_SKIP_STATS)
        links = map(parse_link, self.dump(Message(_GETLINK, 0, body)))
        return [link for link in links if link.kind == kind]  # Linux ignores an unknown kind.

    def links_in_group(self, group: int) -> list[Link]:
        """Return the links in a group, without decoding the others."""
        wanted = attribute(_IFLA_GROUP, group)
        body = _ifinfo() + attribute(_IFLA_EXT_MASK, _RTEXT_FILTER_SKIP_STATS)
        replies = self.dump(Message(_GETLINK, 0, body))
        links = (parse_link(reply) for reply in replies if wanted in reply)
        return [link for link in links if link.group == group]

    def find_address(self, ip: IPAddress) -> int:
        """Return the index of the first link that has the address ``ip``, or 0."""
        request = Message(_GETADDR, 0, _IFADDR.pack(FAMILY[ip.version], 0, 0, 0, 0))
        candidates = (
            parse_address(body) for body in self._dump_family(request) if ip.packed in body
        )
        return next((index for index, address in candidates if address.ip == ip), 0)

    def addresses(self) -> list[tuple[int, IPInterface]]:
        """Return all addresses, each with the index of its link."""
        request = Message(_GETADDR, 0, _IFADDR.pack(0, 0, 0, 0, 0))
        return [parse_address(body) for body in self.dump(request)]

    def links_with_mac(self, mac: str) -> list[Link]:
        """Return the links with a MAC address, without decoding the others."""
        wanted = attribute(_IFLA_ADDRESS, bytes.fromhex(mac.replace(":", "")))
        bodies = self.dump(Message(_GETLINK, 0, _ifinfo()))
        links = (parse_link(body) for body in bodies if wanted in body)
        return [link for link in links if link.mac == mac]

    def routes(self, version: int, kind: int | None = None) -> list[RouteEntry]:
        """Return the routes of all tables, except for cached redirect and path MTU entries.

        With a ``kind``, such as :data:`RTN_UNICAST`, the others are left out.
        """
        request = Message(GETROUTE, 0, _RTMSG.pack(FAMILY[version], 0, 0, 0, 0, 0, 0, 0, 0))
        routes = []
        for body in self._dump_family(request):
            *_, found_kind, flags = _RTMSG.unpack_from(body)
            if kind in {None, found_kind} and not flags & _RTM_F_CLONED:
                routes.append(parse_route(body))
        return routes

    def route_to(
        self, ip: IPAddress, *, source: IPAddress | None = None, arrival: int = 0, mark: int = 0
    ) -> RouteEntry | None:
        """Return the route that packets to ``ip`` would take, or None if they would be refused.

        ``arrival`` is the index of the link on which they arrive, or 0 if they are sent from here.
        """
        source_length = 0 if source is None else source.max_prefixlen
        request = _RTMSG.pack(
            FAMILY[ip.version], ip.max_prefixlen, source_length, 0, 0, 0, 0, 0, _RTM_F_FIB_MATCH
        )
        for kind, value in (
            (RTA_DST, ip),
            (_RTA_SRC, source),
            (_RTA_IIF, arrival),
            (_RTA_MARK, mark),
        ):
            if value:
                request += attribute(kind, value)
        try:
            body = self.get(Message(GETROUTE, 0, request))
        except NetlinkError:  # there is no route, or it is unreachable, prohibited or a black hole
            return None
        return None if body is None else parse_route(body)

    def rules(self, version: int) -> list[Rule]:
        """Return the routing rules of an IP version."""
        request = Message(_GETRULE, 0, _RTMSG.pack(FAMILY[version], 0, 0, 0, 0, 0, 0, 0, 0))
        return [parse_rule(body) for body in self._dump_family(request)]

    def forwarding(self, version: int) -> int:
        """Return the sysctl ``conf/all/forwarding``, or 0 if the kernel lacks that IP version.

        Unlike a read in ``/proc``, this does not take longer with each namespace on the host.
        """
        request = bytes((FAMILY[version], 0, 0, 0)) + attribute(NETCONF_IFINDEX, _NETCONF_ALL)
        try:
            body = self.get(Message(_GETNETCONF, 0, request)) or b""
        except NetlinkError as error:
            if error.number != errno.EOPNOTSUPP:
                raise
            return 0
        return to_int(attributes(body, 4).get(NETCONF_FORWARDING))

    def _dump_family(self, request: Message) -> list[bytes]:
        """Run a dump request, and keep only the replies of the requested address family.

        A kernel that lacks this family refuses to list its rules. For addresses and routes, it
        replies with those of all other families.
        """
        try:
            replies = self.dump(request)
        except NetlinkError as error:
            if error.number != errno.EAFNOSUPPORT:
                raise
            return []
        return [body for body in replies if body[0] == request.body[0]]

    def neighbours(self) -> list[NeighbourEntry]:
        request = Message(_GETNEIGH, 0, _NDMSG.pack(0, 0, 0, 0, 0))
        return [parse_neighbour(body) for body in self.dump(request)]

    def fdb_entries(self, index: int, *, learned: bool = True) -> Iterator[tuple[str, IPAddress]]:
        """Yield the forwarding entries of a VXLAN device: MAC address and tunnel endpoint.

        Without ``learned``, the entries that expire are left out.
        """
        request = Message(_GETNEIGH, 0, _IFINFO.pack(AF_BRIDGE, 0, index, 0, 0))
        for entry in map(parse_neighbour, self.dump(request)):
            is_wanted = learned or entry.state & (NUD_PERMANENT | NUD_NOARP)
            if entry.ifindex == index and entry.ip is not None and is_wanted:
                yield entry.mac, entry.ip

    def bridge_entries(self) -> Iterator[tuple[int, str]]:
        """Yield the static forwarding entries of all bridges: port index and MAC address."""
        for body in self.dump(Message(_GETNEIGH, 0, _IFINFO.pack(AF_BRIDGE, 0, 0, 0, 0))):
            _, index, state, flags, _ = _NDMSG.unpack_from(body)
            if state == NUD_NOARP and not flags & NTF_SELF:
                yield index, parse_neighbour(body).mac


def link_name(body: bytes) -> str:
    """Return the name in an RTM_NEWLINK body by decoding only the first attribute."""
    length, kind = struct.unpack_from("=HH", body, _IFINFO.size)
    if kind != _IFLA_IFNAME:
        return parse_link(body).name
    return to_text(body[_IFINFO.size + 4 : _IFINFO.size + length])


def parse_link(body: bytes) -> Link:
    """Decode an RTM_NEWLINK body."""
    _, _, index, flags, _ = _IFINFO.unpack_from(body)
    attrs = attributes(body, _IFINFO.size)
    info = attributes(attrs.get(_IFLA_LINKINFO, b""))
    kind = to_text(info.get(_IFLA_INFO_KIND))
    vxlan = attributes(info.get(_IFLA_INFO_DATA, b"")) if kind == "vxlan" else {}
    local = vxlan.get(_IFLA_VXLAN_LOCAL) or vxlan.get(_IFLA_VXLAN_LOCAL6)
    stats = attrs.get(_IFLA_STATS64, b"")
    inet6 = attributes(attributes(attrs.get(_IFLA_AF_SPEC, b"")).get(FAMILY[6], b""))
    disabled = inet6.get(_IFLA_INET6_CONF, b"")[4 * _DEVCONF_DISABLE_IPV6 :][:4]
    has_ipv6 = len(disabled) == 4 and not any(disabled)
    counters = _STATS.unpack_from(stats) if len(stats) >= _STATS.size else (0, 0, 0, 0)
    bridge_port = None
    if to_text(info.get(_IFLA_INFO_SLAVE_KIND)) == "bridge":
        port = attributes(info.get(_IFLA_INFO_SLAVE_DATA, b""))
        bridge_port = PortSettings(
            master=to_int(attrs.get(_IFLA_MASTER)),
            isolated=any(port.get(_IFLA_BRPORT_ISOLATED, b"")),
            learns=any(port.get(_IFLA_BRPORT_LEARNING, b"")),
        )
    return Link(
        index=index,
        name=to_text(attrs.get(_IFLA_IFNAME)),
        up=bool(flags & _IFF_UP),
        uses_arp=not flags & _IFF_NOARP,
        mtu=to_int(attrs.get(_IFLA_MTU)),
        mac=attrs.get(_IFLA_ADDRESS, b"").hex(":"),
        alias=to_text(attrs.get(_IFLA_IFALIAS)),
        kind=kind,
        group=to_int(attrs.get(_IFLA_GROUP)),
        peer=to_int(attrs.get(_IFLA_LINK)),
        parent=0 if _IFLA_LINK_NETNSID in attrs else to_int(attrs.get(_IFLA_LINK)),
        vni=to_int(vxlan.get(_IFLA_VXLAN_ID)),
        port=int.from_bytes(vxlan.get(_IFLA_VXLAN_PORT, b""), "big"),
        local=ipaddress.ip_address(local) if local else None,
        source_ports=_PORTS.unpack(vxlan.get(_IFLA_VXLAN_PORT_RANGE, bytes(4))),
        learns=any(vxlan.get(_IFLA_VXLAN_LEARNING, b"")),
        bridge_port=bridge_port,
        ipv6=has_ipv6,
        counters=counters,
    )


def parse_address(body: bytes) -> tuple[int, IPInterface]:
    """Decode an RTM_NEWADDR body into a (link index, address) pair."""
    _, length, _, _, index = _IFADDR.unpack_from(body)
    attrs = attributes(body, _IFADDR.size)
    raw = attrs.get(_IFA_LOCAL) or attrs[_IFA_ADDRESS]
    return index, ipaddress.ip_interface((raw, length))


@functools.lru_cache(maxsize=256)
def parse_route(body: bytes) -> RouteEntry:
    """Decode an RTM_NEWROUTE body. Results are cached, because the same routes recur often."""
    family, length, _, _, table, protocol, _, kind, _ = _RTMSG.unpack_from(body)
    attrs = attributes(body, _RTMSG.size)
    address_size = 4 if family == FAMILY[4] else 16
    raw = attrs.get(RTA_DST, bytes(address_size))
    via = attrs.get(_RTA_GATEWAY)
    index = to_int(attrs.get(_RTA_OIF))
    return RouteEntry(
        target=ipaddress.ip_network((raw, length)),
        ifindex=index or to_int(attrs.get(_RTA_MULTIPATH, b"")[4:]),  # struct rtnexthop
        via=ipaddress.ip_address(via) if via else None,
        kind=kind,
        protocol=protocol,
        table=to_int(attrs.get(_RTA_TABLE)) or table,
        direct=bool(index) and not via and _RTA_VIA not in attrs,
        metric=to_int(attrs.get(_RTA_PRIORITY)),
    )


def parse_rule(body: bytes) -> Rule:
    """Decode an RTM_NEWRULE body."""
    family, _, _, _, table, *_ = _RTMSG.unpack_from(body)
    attrs = attributes(body, _RTMSG.size)
    source = attrs.get(_FRA_SRC)
    mark = to_int(attrs.get(_FRA_FWMARK))
    version = 4 if family == FAMILY[4] else 6
    mask = to_int(attrs.get(_FRA_FWMASK))
    suppressed_length = to_int(attrs.get(_FRA_SUPPRESS_PREFIXLEN, b"\xff" * 4))
    return Rule(
        version=version,
        table=to_int(attrs.get(_FRA_TABLE)) or table,
        priority=to_int(attrs.get(_FRA_PRIORITY)),
        mark=mark,
        mask=mask,
        source=ipaddress.ip_address(source) if source else None,
        min_length=(suppressed_length + 1) % (1 << 32),
        inbound=to_text(attrs.get(_FRA_IIFNAME)),
        goto=to_int(attrs.get(_FRA_GOTO)),
    )


def parse_neighbour(body: bytes) -> NeighbourEntry:
    """Decode an RTM_NEWNEIGH body."""
    _, index, state, _, _ = _NDMSG.unpack_from(body)
    attrs = attributes(body, _NDMSG.size)
    raw = attrs.get(_NDA_DST)
    mac = attrs.get(_NDA_LLADDR, b"").hex(":")
    ip = ipaddress.ip_address(raw) if raw else None
    return NeighbourEntry(index, state, mac, ip)
