"""Changes and looks up set elements over netlink, without libnftables.

Before every command, the library reads all of a namespace's chains and sets. That takes several
times as long as a small change, and longer with every chain.

Source: Linux ``include/uapi/linux/netfilter/nf_tables.h`` and ``nfnetlink.h``.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from agent.linux.netlink import (
    NETLINK_NETFILTER,
    NLM_F_CREATE,
    Message,
    NetlinkError,
    NetlinkSocket,
    attribute,
    attributes,
    nested,
)
from agent.nft.table import Elements, Table, missing_elements
from swarm.linux.nftables import Nftables

MAX_ELEMENTS: Final = 256
"""Maximum number of elements in a direct change. Larger ones are worth the library's overhead."""

_SUBSYSTEM: Final = 10
_GETSET: Final = _SUBSYSTEM << 8 | 10
_NEWSETELEM: Final = _SUBSYSTEM << 8 | 12
_GETSETELEM: Final = _SUBSYSTEM << 8 | 13
_DELSETELEM: Final = _SUBSYSTEM << 8 | 14
_GETGEN: Final = _SUBSYSTEM << 8 | 16
_BATCH_BEGIN: Final = Message(16, 0, bytes([0, 0, 0, _SUBSYSTEM]))
_BATCH_END: Final = Message(17, 0, _BATCH_BEGIN.body)

_GEN_ID = 1
_TABLE = 1
_SET = 2
_ELEMENTS = 3
_LIST_ELEM = 1
_ELEM_KEY = 1
_ELEM_DATA = 2
_DATA_VALUE = 1
_DATA_VERDICT = 2
_VERDICT_CODE = 1
_VERDICT_CHAIN = 2

_VERDICTS: Final = {
    "jump": (-3).to_bytes(4, "big", signed=True),
    "goto": (-4).to_bytes(4, "big", signed=True),
}
_FAMILIES: Final = {"inet": 1, "ip": 2, "netdev": 5, "ip6": 10}
_PROTOCOLS: Final = {"tcp": 6, "udp": 17, "sctp": 132}
_ENCODERS: Final[Mapping[str, Callable[[str], bytes]]] = {
    "ipv4_addr": partial(socket.inet_pton, socket.AF_INET),
    "ipv6_addr": partial(socket.inet_pton, socket.AF_INET6),
    "ether_addr": lambda text: bytes.fromhex(text.replace(":", "")),
    "ifname": lambda text: text.encode().ljust(16, b"\0"),
    "inet_proto": lambda text: bytes([_PROTOCOLS[text]]),
    "inet_service": lambda text: int(text).to_bytes(2, "big"),
    "mark": lambda text: int(text).to_bytes(4, sys.byteorder),
}
_UNSUPPORTED: Final = (LookupError, ValueError, OverflowError, OSError)
"""The errors with which encoding fails for a type or notation that only the library knows."""

_sockets: WeakKeyDictionary[Nftables, NetlinkSocket] = WeakKeyDictionary()


class Change(NamedTuple):
    """The elements to delete from a table's sets, and those to add afterwards."""

    table: Table
    deleted: Elements
    added: Elements


def socket_of(nft: Nftables) -> NetlinkSocket:
    """Return a socket that lasts as long as a context. Call this in the context's namespace.

    Closing one after a deletion would wait for an RCU grace period.
    """
    if nft not in _sockets:
        _sockets[nft] = NetlinkSocket(NETLINK_NETFILTER)
        nft.resources.enter_context(_sockets[nft])
    return _sockets[nft]


def generation(netlink: NetlinkSocket) -> int:
    """Return the namespace's nftables generation, which every transaction increments."""
    answer = netlink.get(Message(_GETGEN, 0, bytes(4))) or b""
    return int.from_bytes(attributes(answer, 4).get(_GEN_ID, b""), "big")


def change_elements(
    netlink: NetlinkSocket, table: Table, before: Elements, after: Elements
) -> bool:
    """Try to replace the elements of one table; see :func:`apply`."""
    change = Change(table, missing_elements(before, after), missing_elements(after, before))
    return apply(netlink, [change])


def apply(netlink: NetlinkSocket, changes: Sequence[Change]) -> bool:
    """Try to make changes in one transaction, and return whether that has happened.

    If not, nothing has changed, and the library can make the change or explain the error.
    """
    count = 0
    for _, deleted, added in changes:
        count += sum(map(len, (*deleted.values(), *added.values())))
    if count > MAX_ELEMENTS:
        return False
    messages: list[Message] = []
    try:
        for table, deleted, added in changes:
            messages += _messages(_DELSETELEM, table, deleted)
            messages += _messages(_NEWSETELEM, table, added)
    except _UNSUPPORTED:
        return False
    with contextlib.suppress(NetlinkError):
        netlink.transact(_BATCH_BEGIN, messages, _BATCH_END)
        return True
    return False


def find_elements(
    netlink: NetlinkSocket, table: Table, name: str, keys: Collection[str]
) -> list[str] | None:
    """Return the ``keys`` that are in one of a table's logs, or None if that set is missing."""
    header = _header(table, name)
    key_type, _, _ = table.logs[name].partition(";")
    found = []
    for key in keys:
        element = nested(_LIST_ELEM, nested(_ELEM_KEY, _data(key_type, key)))
        if netlink.get(Message(_GETSETELEM, 0, header + nested(_ELEMENTS, element))):
            found.append(key)
    # The kernel reports a missing set like a missing element.
    return found if netlink.get(Message(_GETSET, 0, header)) else None


def _messages(kind: int, table: Table, elements: Elements) -> Iterator[Message]:
    for name, items in elements.items():
        key_type, _, value_type = table.sets[name].partition(" : ")
        encoded = []
        for key, value in items.items():
            parts = [nested(_ELEM_KEY, _data(key_type, key))]
            if value_type and kind == _NEWSETELEM:
                parts.append(nested(_ELEM_DATA, _data(value_type, value)))
            encoded.append(nested(_LIST_ELEM, *parts))
        flags = NLM_F_CREATE if kind == _NEWSETELEM else 0
        yield Message(kind, flags, _header(table, name) + nested(_ELEMENTS, *encoded))


def _header(table: Table, set_name: str) -> bytes:
    family, name = table.name.split()
    return bytes([_FAMILIES[family], 0, 0, 0]) + attribute(_TABLE, name) + attribute(_SET, set_name)


def _data(types: str, text: str) -> bytes:
    """Encode a key or value in nft syntax. The fields of a concatenation take whole registers."""
    if types == "verdict":
        verdict, chain = text.split()
        code = attribute(_VERDICT_CODE, _VERDICTS[verdict])
        return nested(_DATA_VERDICT, code, attribute(_VERDICT_CHAIN, chain))
    pairs = zip(types.split(" . "), text.split(" . "), strict=True)
    fields = [_ENCODERS[kind](field) for kind, field in pairs]
    if len(fields) > 1:
        fields = [field + bytes(-len(field) % 4) for field in fields]
    return attribute(_DATA_VALUE, b"".join(fields))
