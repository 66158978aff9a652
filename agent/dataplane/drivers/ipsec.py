"""Reads and changes a namespace's IPsec policies and associations, and tests kernel support."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from agent.dataplane.drivers import xfrm
from agent.dataplane.model import DataplaneSettings, IpsecKey
from agent.dataplane.plan import firewall, ipsec_keys, ipsec_rules
from agent.dataplane.plan.ipsec_rules import Wiring
from agent.dataplane.plan.objects import Delete, IpsecPolicy, Operation, Put, SecurityAssociation
from agent.linux import privileges
from agent.linux.netlink import NETLINK_XFRM, Message, NetlinkError, NetlinkSocket
from agent.linux.rtnetlink import LOOPBACK
from swarm.errors import ConflictError, HostError, InvariantError
from swarm.linux.netns import in_new_netns
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress

_UNSUPPORTED: Final = frozenset(
    {
        errno.EPROTONOSUPPORT,
        errno.EOPNOTSUPP,
        errno.ENOSYS,
        errno.ENOENT,
        errno.EAFNOSUPPORT,
        errno.EINVAL,
    }
)
"""Error numbers that mean that the kernel lacks IPsec, ESP or the cipher."""


def observe(vtep: IPAddress) -> Iterator[IpsecPolicy | SecurityAssociation]:
    """Yield our policies and associations, or nothing if the kernel has no IPsec."""
    try:
        netlink = NetlinkSocket(NETLINK_XFRM)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return
        raise
    with netlink:
        yield from filter(None, map(xfrm.parse_policy, netlink.dump(xfrm.ALL_POLICIES)))
        for body in netlink.dump(xfrm.ALL_ASSOCIATIONS):
            association = xfrm.parse_association(body, vtep)
            if association is not None:
                yield association


def apply(settings: DataplaneSettings, operations: Sequence[Operation]) -> None:
    """Create, replace or delete policies and associations, stopping at the first failure."""
    try:
        netlink = NetlinkSocket(NETLINK_XFRM)
    except OSError as error:
        raise HostError(_unsupported(settings, "no IPsec")) from error
    with netlink:
        for creates, group in itertools.groupby(operations, key=_creates_association):
            batch = list(group)
            if creates:
                _create_associations(netlink, settings.source, batch)
            else:
                _request(netlink, batch, list(map(_message, batch)))


def _creates_association(operation: Operation) -> bool:
    return isinstance(operation, Put) and isinstance(operation.object, SecurityAssociation)


def _message(operation: Operation) -> Message:
    match operation:
        case Put(IpsecPolicy() as policy):
            return xfrm.put_policy(policy)
        case Delete(IpsecPolicy() as policy):
            return xfrm.delete_policy(policy)
        case Delete(SecurityAssociation() as association):
            return xfrm.delete_association(association)
        case _:
            raise InvariantError(f"{operation} is not about IPsec")


def _create_associations(
    netlink: NetlinkSocket, vtep: IPAddress, operations: Sequence[Operation]
) -> None:
    """Create associations, first deleting any of ours that has the same SPI but another key."""
    items = [step.object for step in operations if isinstance(step.object, SecurityAssociation)]
    if any(item.key_material is None for item in items):
        raise HostError("an IPsec association cannot be restored without its key")
    results = netlink.results([xfrm.create_association(item) for item in items])
    for operation, item, (number, text) in zip(operations, items, results, strict=True):
        if number not in {0, errno.EEXIST}:
            raise NetlinkError(f"the kernel rejected {operation}: {text}", number)
        if number == 0:
            continue
        body = netlink.get(xfrm.get_association(item))
        existing = None if body is None else xfrm.parse_association(body, vtep)
        if body is not None and existing is None:
            raise ConflictError(
                f"another program's IPsec association uses SPI {item.spi:#010x} "
                f"to {item.destination}"
            )
        if existing != item:
            replacement = [xfrm.delete_association(item), xfrm.create_association(item)]
            _request(netlink, [operation, operation], replacement)


def _request(
    netlink: NetlinkSocket, operations: Sequence[Operation], messages: Sequence[Message]
) -> None:
    try:
        netlink.request(*messages)
    except NetlinkError as error:
        text = f"the kernel rejected {operations[error.position]}: {error}"
        raise NetlinkError(text, error.number) from error


def check_support(settings: DataplaneSettings) -> None:
    """Test kernel support by creating an encrypted network's objects in a temporary namespace.

    Raises:
        HostError: this kernel cannot encrypt; the text says what is missing.
    """
    clears_checksums = settings.behind_nat and settings.vtep.version == 4
    if clears_checksums and not privileges.can_rewrite_headers():
        raise HostError(f"this node is behind NAT, and {privileges.NO_REWRITING}")
    with in_new_netns():
        ring = ipsec_keys.IpsecKeyring(live=(IpsecKey(lamport=1, key=bytes(range(16))),))
        association = next(ipsec_keys.associations(settings.vtep, settings.vtep, ring))
        policy = ipsec_keys.block_policy(settings.port, settings.vtep.version)
        try:
            with NetlinkSocket(NETLINK_XFRM) as netlink:
                netlink.request(xfrm.put_policy(policy), xfrm.create_association(association))
        except (NetlinkError, OSError) as error:
            number = error.number if isinstance(error, NetlinkError) else error.errno
            if number not in _UNSUPPORTED:
                raise
            raise HostError(_unsupported(settings, str(error))) from error
        can_rewrite = privileges.can_rewrite_headers()
        usable = replace(settings, esp_in_udp=settings.esp_in_udp and can_rewrite)
        wiring = Wiring(settings=usable, link=LOOPBACK, can_rewrite=can_rewrite, can_log=False)
        tables = (*ipsec_rules.host_tables(wiring), ipsec_rules.namespace_table(wiring))
        try:
            with Nftables() as nft:
                nft.run("\n".join(firewall.command(table, put=True) for table in tables))
        except HostError as error:
            raise HostError(
                f"the kernel rejects the nftables rules of encrypted networks ({error}); it needs "
                f"{ipsec_rules.KERNEL_OPTIONS}"
            ) from error


def _unsupported(settings: DataplaneSettings, reason: str) -> str:
    module, option = ("esp4", "INET_ESP") if settings.vtep.version == 4 else ("esp6", "INET6_ESP")
    return (
        f"this kernel has no ESP with AES-GCM, which encrypted networks need ({reason}): "
        f"remove any line in /etc/modprobe.d that disables {module} (first update the kernel if "
        f"it is a security workaround) and run 'modprobe -a xfrm_user {module} gcm', or use a "
        f"kernel built with CONFIG_XFRM_USER, CONFIG_{option} and CONFIG_CRYPTO_GCM"
    )
