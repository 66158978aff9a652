"""Executes the operations of a plan in the kernel. Runs in the scope's network namespace."""

from __future__ import annotations

import errno
import itertools
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import structlog

from agent.dataplane.drivers import (
    announcements,
    container,
    docker_isolation,
    firewalld,
    ipsec,
    iptables,
    unmanaged,
)
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.names import (
    BRIDGE,
    DEVICE_GROUP,
    MESH_PEER,
    OUTBOUND_PREFIX,
    RESPONDER_PORT,
    RESPONDER_VNI,
)
from agent.dataplane.plan import firewall, objects
from agent.dataplane.plan.objects import Operation, Put
from agent.linux import ethtool, forwarding, rtnetlink
from agent.linux.netlink import Message, NetlinkError
from agent.linux.rtnetlink import LOOPBACK, NTF_EXT_LEARNED, NUD_NOARP, RouteSocket
from agent.linux.sysctl import IpSysctls
from agent.nft import Table, compare, direct, rewrite
from swarm.errors import ConflictError, HostError, InvalidArgumentError, InvariantError
from swarm.linux.netns import in_netns, open_netns, own_netns, same_netns
from swarm.linux.nftables import Nftables, NftablesError

_BATCHES: Final = {
    objects.PlannedTable: "nftables",
    objects.SetElement: "nftables",
    objects.IpsecPolicy: "ipsec",
    objects.SecurityAssociation: "ipsec",
    objects.Address: "netlink",
    objects.Neighbour: "netlink",
    objects.ProxyNeighbour: "netlink",
    objects.BridgeEntry: "netlink",
    objects.FdbEntry: "netlink",
    objects.FloodEntry: "netlink",
    objects.Route: "netlink",
    objects.RoutingRule: "netlink",
    objects.Alias: "netlink",
}
"""The batch type of each kind of kernel object.

Consecutive operations with the same batch type are sent to the kernel together.
"""

_ROUTE_KINDS: Final = {
    "unicast": rtnetlink.RTN_UNICAST,
    "local": rtnetlink.RTN_LOCAL,
    "unreachable": rtnetlink.RTN_UNREACHABLE,
}

log = structlog.get_logger(component="agent.dataplane")


def execute(
    operations: Sequence[Operation],
    *,
    settings: DataplaneSettings,
    host: int,
    ipsec_netns: int | None,
    nft: Nftables,
    on_transaction: Callable[[], None],
) -> None:
    """Execute operations in order, stopping at the first failure.

    ``host`` and ``ipsec_netns`` are descriptors of the host's network namespace, and of the one
    for IPsec if that exists. ``on_transaction`` is called after each nftables transaction.

    Raises:
        ConflictError: another program's object is in the way.
        NotFoundError: a container's namespace no longer exists.
        HostError: the kernel refused.
    """
    with RouteSocket() as netlink, IpSysctls() as sysctls:
        for kind, group in itertools.groupby(
            operations, lambda operation: _BATCHES.get(type(operation.object))
        ):
            batch = list(group)
            if kind == "nftables":
                if not _rewrite_tables(nft, batch, on_transaction):
                    _change_nftables(nft, batch)
                    on_transaction()
            elif kind == "ipsec":
                with in_netns(_existing(ipsec_netns)):
                    ipsec.apply(settings, batch)
            elif kind == "netlink":
                _request(netlink, batch)
                puts = (operation.object for operation in batch if isinstance(operation, Put))
                announcements.send([put for put in puts if isinstance(put, objects.ProxyNeighbour)])
            else:
                for operation in batch:
                    home = _existing(ipsec_netns) if _needs_ipsec(operation) else host
                    _execute(operation, netlink, sysctls, home)


def _needs_ipsec(operation: Operation) -> bool:
    item = operation.object
    is_encrypted = isinstance(item, objects.VxlanDevice) and item.is_encrypted
    return is_encrypted and isinstance(operation, Put)


def _existing(ipsec_netns: int | None) -> int:
    if ipsec_netns is None:
        raise HostError("the network namespace for IPsec is missing")
    return ipsec_netns


def _rewrite_tables(
    nft: Nftables, batch: Sequence[Operation], on_transaction: Callable[[], None]
) -> bool:
    """Execute a batch that replaces tables, rewriting these in place; return whether that worked.

    It does not if another program has changed a table's hooks, or the types of its sets.
    """
    rewrites = {}
    names = []
    for operation in batch:
        item = operation.object
        if isinstance(item, objects.PlannedTable) and _replaces(operation):
            listing = compare.read(nft, Table(name=item.definition.name))
            if transactions := rewrite.in_place(item.definition, listing):
                rewrites[item.key] = transactions
                names.append(item.definition.name)
            elif listing is not None:
                reason = "another program has changed its flags or hooks"
                log.warning("nftables.recreated", tables=[item.definition.name], reason=reason)
    if not rewrites:
        return False
    change = []
    cleanup = []
    for operation in batch:
        if operation.object.key in rewrites:
            first, second = rewrites[operation.object.key]
            change += first
            cleanup += second
        else:
            change.append(_nft_command(operation))
    try:
        for commands in filter(None, (change, cleanup)):
            nft.run("\n".join(commands))
            on_transaction()
    except NftablesError as error:
        log.warning("nftables.recreated", tables=names, reason=str(error))
        return False
    return True


def _nft_command(operation: Operation) -> str:
    item = operation.object
    if not isinstance(item, objects.PlannedTable | objects.SetElement):
        raise InvariantError(f"{operation} is not about nftables")
    return firewall.command(item, put=isinstance(operation, Put), replaces=_replaces(operation))


def _replaces(operation: Operation) -> bool:
    return isinstance(operation, Put) and operation.replaces


def _change_nftables(nft: Nftables, batch: Sequence[Operation]) -> None:
    """Execute operations on tables and set elements as one transaction."""
    changes = []
    for operation in batch:
        item = operation.object
        put = isinstance(operation, Put)
        if (
            isinstance(item, objects.SetElement)
            and item.types
            and len(batch) <= direct.MAX_ELEMENTS
        ):
            table = Table(name=f"{item.family} {item.table}", sets={item.set: item.types})
            element = {item.set: {item.value: item.data}}
            deleted = element if _replaces(operation) or not put else {}
            changes.append(direct.Change(table, deleted, element if put else {}))
    if len(changes) < len(batch) or not direct.apply(direct.socket_of(nft), changes):
        nft.run("\n".join(map(_nft_command, batch)))


def _execute(operation: Operation, netlink: RouteSocket, sysctls: IpSysctls, host: int) -> None:
    item = operation.object
    if isinstance(item, objects.Device | objects.MeshLink):
        if not isinstance(operation, Put):
            delete_links(
                rtnetlink.delete_link(item.ifname), lambda: not netlink.find_index(item.ifname)
            )
            return
        if not netlink.find_index(item.ifname):
            create_link(item, netlink, sysctls, host)
        elif isinstance(item, objects.VethPort) and item.shares_mtu:
            unmanaged.update_mtu(item, netlink)
        set_up(item, netlink)
    elif isinstance(item, objects.BridgePort):
        _change_bridge_port(item, netlink, put=isinstance(operation, Put))
    elif isinstance(item, objects.HostForwarding):
        forwarding.enable(
            item.version, on=isinstance(operation, Put), restricted=item.is_restricted
        )
    elif isinstance(item, objects.AcceptRule):
        iptables.change(item, put=isinstance(operation, Put))
    elif isinstance(item, objects.IsolationRule):
        docker_isolation.change(item, put=isinstance(operation, Put))
    elif isinstance(item, objects.TrustedInterface):
        firewalld.change(item, put=isinstance(operation, Put))
    elif not isinstance(operation, Put):
        return  # these disappear with their interface, or may stay
    elif isinstance(item, objects.ContainerInterface):
        _put_interface(item, netlink, is_new=not operation.replaces)
    elif isinstance(item, objects.Sysctl):
        _put_sysctl(item, netlink, sysctls)
    elif isinstance(item, objects.ChecksumOffload):
        ethtool.set_checksum_offload(item.ifname, on=item.enabled)


def _put_sysctl(sysctl: objects.Sysctl, netlink: RouteSocket, sysctls: IpSysctls) -> None:
    if sysctl.is_retroactive:  # The default comes last, so that an interrupted change is repeated.
        for link in netlink.links():
            sysctls.write(sysctl.path.replace("/default/", f"/{link.name}/"), sysctl.value)
    sysctls.write(sysctl.path, sysctl.value)


def _put_interface(
    interface: objects.ContainerInterface, netlink: RouteSocket, *, is_new: bool
) -> None:
    if is_new or interface.is_managed:
        container.configure(interface, is_new=is_new)
    else:
        unmanaged.update_routes(interface, netlink)


# --- links -----------------------------------------------------------------------------------


def create_link(
    link: objects.Device | objects.MeshLink, netlink: RouteSocket, sysctls: IpSysctls, host: int
) -> None:
    """Create a link in the calling thread's namespace. Its other end or socket is in ``host``."""
    match link:
        case objects.VxlanDevice():
            create_vxlan(link, host)
        case objects.VethPort():
            _create_port(link, netlink, host)
            if link.ifname.startswith(OUTBOUND_PREFIX):
                # Only once: udev may apply the host's value, and nftables checks sources too.
                sysctls.write(f"net/ipv4/conf/{link.ifname}/rp_filter", "1")
        case objects.Bridge():
            netlink.request(rtnetlink.create_bridge(link.ifname, mac=link.mac, group=DEVICE_GROUP))
        case objects.Responder():
            request = rtnetlink.create_proxy_vxlan(
                link.ifname,
                vni=RESPONDER_VNI,
                port=RESPONDER_PORT,
                mtu=link.mtu,
                group=DEVICE_GROUP,
            )
            netlink.request(request)
        case objects.MeshLink() if link.netns:
            _create_mesh_link(link, netlink)


def set_up(link: objects.Device | objects.MeshLink, netlink: RouteSocket) -> None:
    """Bring a link up. VXLAN devices can only share a port if they have the same extensions."""
    index = netlink.index(link.ifname)
    mac = link.mac if isinstance(link, objects.Bridge) else None
    try:
        netlink.request(rtnetlink.set_link(index, up=True, mtu=link.mtu, mac=mac))
    except NetlinkError as error:
        if error.number == errno.EADDRINUSE and isinstance(link, objects.VxlanDevice):
            raise ConflictError(
                f"UDP port {link.port} is in use by another program, or by a VXLAN device with "
                "'external', 'gbp' or 'gpe': give that another port, or create the swarm with "
                "--data-path-port"
            ) from error
        raise


def create_vxlan(device: objects.VxlanDevice, host: int, *, dont_fragment: bool = False) -> None:
    """Create a VXLAN device in the calling thread's namespace; its UDP socket is in ``host``."""
    netns = own_netns()
    try:
        with in_netns(host), RouteSocket() as netlink:
            netlink.request(
                rtnetlink.create_vxlan(
                    device.ifname,
                    vni=device.vni,
                    port=device.port,
                    local=device.local,
                    source_ports=device.source_ports,
                    netns=netns,
                    mtu=device.mtu,
                    mac=device.mac,
                    group=DEVICE_GROUP,
                    dont_fragment=dont_fragment,
                    checksum=device.checksum,
                    learns=device.learns,
                )
            )
    except NetlinkError as error:
        if error.number == errno.EEXIST:
            raise ConflictError(
                f"another device of this host uses VNI {device.vni} on port {device.port}: "
                "give it another VNI, or create the network again"
            ) from error
        if error.number == errno.EOPNOTSUPP:
            raise HostError(
                "this kernel has no VXLAN: run 'modprobe vxlan', "
                "or use a kernel built with CONFIG_VXLAN. On a Raspberry Pi with Ubuntu 22.04, "
                "install linux-modules-extra-raspi first"
            ) from error
        raise
    finally:
        os.close(netns)


def _create_port(port: objects.VethPort, netlink: RouteSocket, host: int) -> None:
    netns = open_netns(port.netns) if port.netns else os.dup(host)
    try:
        if port.netns and same_netns(netns, host):
            raise InvalidArgumentError("a container must have a network namespace of its own")
        netlink.request(
            rtnetlink.create_veth(
                port.ifname,
                peer=port.peer_name,
                peer_netns=netns,
                mtu=port.mtu,
                mac=port.mac,
                peer_mac=port.peer_mac,
                group=DEVICE_GROUP,
            )
        )
        if port.ifname.startswith(OUTBOUND_PREFIX):
            # In a router the default sysctls prevent link-local addresses; the host's are not ours
            # to change.
            netlink.request(rtnetlink.prevent_link_local(netlink.index(port.ifname)))
    except NetlinkError as error:
        if error.number == errno.EEXIST:
            raise ConflictError(
                f"the container already has an interface {port.peer_name}"
            ) from error
        raise
    finally:
        os.close(netns)


def _create_mesh_link(link: objects.MeshLink, netlink: RouteSocket) -> None:
    # udev replaces a MAC address that the kernel has chosen, even if it is already in use.
    mac = "02:" + os.urandom(5).hex(":")
    netns = open_netns(link.netns)
    try:
        netlink.request(
            rtnetlink.create_veth(
                link.ifname, peer=MESH_PEER, peer_netns=netns, mtu=link.mtu, mac=mac
            )
        )
    finally:
        os.close(netns)


def _change_bridge_port(port: objects.BridgePort, netlink: RouteSocket, *, put: bool) -> None:
    if put:
        index = netlink.index(port.ifname)
        netlink.request(
            rtnetlink.set_master(index, netlink.index(BRIDGE)),
            rtnetlink.set_bridge_port(index, isolated=port.isolated, learns=port.learns),
        )
    elif index := netlink.find_index(port.ifname):
        netlink.request(rtnetlink.set_master(index, 0))


def delete_links(request: Message, is_gone: Callable[[], bool]) -> None:
    """Delete links, and return as soon as they are gone, which takes 2 ms.

    The kernel only acknowledges the request 25 to 50 ms later (``rcu_barrier`` in
    ``netdev_run_todo``), so a background thread waits for the reply.
    """
    netlink = RouteSocket()
    errors: list[NetlinkError] = []

    def send() -> None:
        with netlink:
            try:
                netlink.request(request)
            except NetlinkError as error:
                errors.append(error)

    thread = threading.Thread(target=send, name="link-removal", daemon=True)
    thread.start()
    while thread.is_alive():
        thread.join(0.0005)
        if is_gone():
            return
    if errors:
        raise errors[0]


# --- addresses, neighbours, routes -----------------------------------------------------------


def _request(netlink: RouteSocket, operations: Sequence[Operation]) -> None:
    indexes: dict[str | None, int] = {None: 0}
    sent: list[Operation] = []
    messages: list[Message] = []
    for operation in operations:
        ifname = operation.object.ifname
        put = isinstance(operation, Put)
        if ifname not in indexes:
            index = netlink.find_index(ifname or "")
            if not index:
                if put:
                    raise NetlinkError(f"there is no interface {ifname}", errno.ENODEV)
                continue  # the object disappeared with its interface
            indexes[ifname] = index
        sent.append(operation)
        messages.append(_message(operation, indexes[ifname]))
    try:
        netlink.request(*messages)
    except NetlinkError as error:
        raise NetlinkError(
            f"the kernel rejected {sent[error.position]}: {error}", error.number
        ) from error


def _message(operation: Operation, index: int) -> Message:
    put = isinstance(operation, Put)
    match operation.object:
        case objects.Neighbour(ip=ip, mac=mac, permanent=False) if put:
            return rtnetlink.put_neighbour(index, ip, mac, state=NUD_NOARP, flags=NTF_EXT_LEARNED)
        case objects.Neighbour(ip=ip, mac=mac):
            if put:
                return rtnetlink.put_neighbour(index, ip, mac)
            return rtnetlink.delete_neighbour(index, ip)
        case objects.FdbEntry(mac=mac, vtep=vtep):
            make = rtnetlink.put_fdb_entry if put else rtnetlink.delete_fdb_entry
            return make(index, mac, vtep)
        case objects.FloodEntry(mac=mac, vtep=vtep):
            make = rtnetlink.append_fdb_entry if put else rtnetlink.delete_fdb_entry
            return make(index, mac, vtep)
        case objects.BridgeEntry(mac=mac):
            change = rtnetlink.put_bridge_entry if put else rtnetlink.delete_bridge_entry
            return change(index, mac)
        case objects.Route() as route:
            return _route_message(route, index, put=put)
        case objects.RoutingRule(rule=rule):
            return rtnetlink.create_rule(rule) if put else rtnetlink.delete_rule(rule)
        case objects.Address(address=address, prefix_route=prefix_route):
            if put:
                return rtnetlink.put_address(index, address, prefix_route=prefix_route)
            return rtnetlink.delete_address(index, address)
        case objects.Alias(text=text):
            return rtnetlink.set_link(index, alias=text if put else "")
        case other:
            raise InvariantError(f"{other} is not a netlink object")


def _route_message(route: objects.Route, index: int, *, put: bool) -> Message:
    if put and route.local and index:
        return rtnetlink.append_loopback_route(index, protocol=route.protocol)
    make = partial(rtnetlink.put_route, onlink=route.via is not None)
    return (make if put else rtnetlink.delete_route)(
        route.target,
        protocol=route.protocol,
        index=index or (LOOPBACK if route.local else None),
        via=route.via,
        kind=_ROUTE_KINDS[route.kind],
        table=route.table,
    )
