"""Manages ``clsact`` qdiscs and ``bpf`` filters in the calling thread's network namespace.

libbpf's own tc functions cannot share filters between interfaces. With shared filters, setting up a
new port takes a single request.

Source: Linux ``include/uapi/linux/{rtnetlink,pkt_sched,pkt_cls}.h``; tc-bpf(8).
"""

from __future__ import annotations

import errno
import socket
import struct
from typing import Final, NamedTuple

from agent.linux.netlink import (
    CREATE,
    CREATE_OR_REPLACE,
    NOT_FOUND,
    Message,
    NetlinkSocket,
    attribute,
    attributes,
    nested,
    to_int,
    to_text,
)
from agent.linux.subscription import DELQDISC, NEWQDISC

PRIORITY: Final = 0xF076
"""Priority of our tc filters. They run late, so that other filters still see every packet."""

_GETQDISC = 38
_NEWFILTER = 44
_DELFILTER = 45
_GETFILTER = 46
_KIND = 1
_OPTIONS = 2
_INGRESS_BLOCK = 13
_EGRESS_BLOCK = 14
_BPF_FD = 6
_BPF_NAME = 7
_BPF_FLAGS = 8
_BPF_ID = 11
_DIRECT_ACTION = 1
_CLSACT = 0xFFFF_FFF1
_CLSACT_HANDLE = 0xFFFF_0000
_INGRESS = 0xFFFF_FFF2
_EGRESS = 0xFFFF_FFF3
_BLOCK: Final = 0xFFFF_FFFF  # TCM_IFINDEX_MAGIC_BLOCK
_HANDLE: Final = 0x6F76
_TCMSG: Final = struct.Struct("=4xIIII")  # interface, handle, parent, info


class Hook(NamedTuple):
    """An attachment point for tc filters: an interface's ingress or egress, or a shared block."""

    ifindex: int
    parent: int
    priority: int = PRIORITY

    @property
    def info(self) -> int:
        return self.priority << 16 | socket.htons(3)  # ETH_P_ALL


SHARED_INGRESS: Final = Hook(_BLOCK, 1)
SHARED_EGRESS: Final = Hook(_BLOCK, 2)
"""The egress filter block that a router's ports share. It exists while any port uses it."""


def ingress(index: int, priority: int = PRIORITY) -> Hook:
    return Hook(index, _INGRESS, priority)


def egress(index: int, priority: int = PRIORITY) -> Hook:
    return Hook(index, _EGRESS, priority)


def add_qdisc(index: int, *, shared: bool = False) -> Message:
    """Build a request that adds a ``clsact`` qdisc to an interface, unless it has one."""
    body = _TCMSG.pack(index, _CLSACT_HANDLE, _CLSACT, 0) + attribute(_KIND, "clsact")
    if shared:
        body += attribute(_INGRESS_BLOCK, SHARED_INGRESS.parent)
        body += attribute(_EGRESS_BLOCK, SHARED_EGRESS.parent)
    return Message(NEWQDISC, CREATE, body, accepted=frozenset({errno.EEXIST, errno.ENODEV}))


def delete_qdisc(index: int) -> Message:
    body = _TCMSG.pack(index, _CLSACT_HANDLE, _CLSACT, 0)
    return Message(DELQDISC, 0, body, accepted=NOT_FOUND)


def qdiscs(netlink: NetlinkSocket) -> dict[int, str]:
    """Return the kind of each interface's ``clsact`` or ``ingress`` qdisc, by index."""
    kinds = {}
    for body in netlink.dump(Message(_GETQDISC, 0, _TCMSG.pack(0, 0, 0, 0))):
        index, _, parent, _ = _TCMSG.unpack_from(body)
        if parent == _CLSACT:
            kinds[index] = to_text(attributes(body, _TCMSG.size).get(_KIND))
    return kinds


def put_filter(hook: Hook, program: int) -> Message:
    """Build a request that attaches a BPF program, atomically replacing our previous one."""
    options = nested(
        _OPTIONS,
        attribute(_BPF_FD, program),
        attribute(_BPF_NAME, "overswarm"),
        attribute(_BPF_FLAGS, _DIRECT_ACTION),
    )
    return Message(_NEWFILTER, CREATE_OR_REPLACE, _filter(hook) + options)


def delete_filter(hook: Hook) -> Message:
    """Build a request that removes our filter from a hook, if it exists."""
    return Message(_DELFILTER, 0, _filter(hook), accepted=NOT_FOUND | {errno.EINVAL})


def _filter(hook: Hook) -> bytes:
    return _TCMSG.pack(hook.ifindex, _HANDLE, hook.parent, hook.info) + attribute(_KIND, "bpf")


def filters(netlink: NetlinkSocket, hook: Hook) -> list[bytes]:
    """Return all filters on a hook as raw netlink messages, including other programs' filters."""
    return netlink.dump(Message(_GETFILTER, 0, _TCMSG.pack(hook.ifindex, 0, hook.parent, 0)))


def program_id(netlink: NetlinkSocket, hook: Hook) -> int | None:
    """Return the id of the program in our filter; None if there is no such filter."""
    for body in filters(netlink, hook):
        _, handle, _, info = _TCMSG.unpack_from(body)
        if (handle, info) == (_HANDLE, hook.info):
            options = attributes(body, _TCMSG.size).get(_OPTIONS, b"")
            return to_int(attributes(options).get(_BPF_ID))
    return None
