"""Sockets that receive netlink notifications, with a filter that runs in the kernel.

Source: netlink(7); Linux ``Documentation/networking/filter.rst``.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from agent.linux.descriptors import lifted
from agent.linux.netlink import DATAGRAM, NLM_F_REPLACE, OWN_FDB_STATE, OWN_PORTS, SOL_NETLINK
from agent.linux.rtnetlink import (
    AF_BRIDGE,
    NEWNEIGH,
    NEWROUTE,
    NTF_SELF,
    NUD_PERMANENT,
)
from swarm.linux.userns import set_buffer

NEWNETCONF = 80
DELNSID = 89
NEWQDISC = 36
DELQDISC = 37
NEWTFILTER = 44
DELTFILTER = 45

ROUTE_GROUPS: Final = (1, 3, 5, 7, 8, 9, 11, 19)
"""The rtnetlink multicast groups for links, neighbours, addresses, routes and rules."""
ADDRESS_GROUPS: Final = (5, 9)
NETCONF_GROUPS: Final = (24, 25)
TC_GROUP: Final = 4
NSID_GROUP: Final = 28
NFTABLES_GROUP: Final = 7

MAX_DATAGRAMS: Final = 10_000
"""Maximum number of datagrams read in one call, so that a flood cannot block the reader."""

_RECEIVE_BUFFER: Final = 1 << 20
_SO_ATTACH_FILTER = 26
_NETLINK_LISTEN_ALL_NSID = 8
_LOAD: Final = {"I": 0x20, "H": 0x28, "B": 0x30}
_AND = 0x54
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_NSID: Final = struct.Struct("=i")


class Field(NamedTuple):
    """A filter condition that compares a masked integer in a datagram with ``value``.

    ``layout`` is the integer's :mod:`struct` format.
    """

    offset: int
    layout: str
    value: int
    mask: int = -1


class Clause(NamedTuple):
    """A filter rule that accepts or drops a datagram if its first message matches all fields."""

    accept: bool
    fields: Sequence[Field] = ()


def kind_is(kind: int) -> Field:
    return Field(4, "H", kind)


def accept(*kinds: int) -> list[Clause]:
    return [Clause(accept=True, fields=[kind_is(kind)]) for kind in kinds]


_NEIGHBOUR = kind_is(NEWNEIGH)
_OF_BRIDGE = Field(16, "B", AF_BRIDGE)

IGNORE_OWN: Final = Clause(accept=False, fields=[Field(12, "I", OWN_PORTS, 0xFFFF0000)])
"""A filter clause that drops notifications caused by our own requests.

Adding 1000 remote endpoints would cause 3000. Not every kind of notification identifies its sender,
so some still pass.
"""

OVERWRITES: Final = (
    Clause(accept=True, fields=[kind_is(NEWROUTE), Field(6, "H", NLM_F_REPLACE, NLM_F_REPLACE)]),
    Clause(accept=False, fields=[_NEIGHBOUR, _OF_BRIDGE, Field(24, "H", OWN_FDB_STATE)]),
    Clause(accept=True, fields=[_NEIGHBOUR, _OF_BRIDGE, Field(26, "B", NTF_SELF, NTF_SELF)]),
    Clause(accept=False, fields=[_NEIGHBOUR, _OF_BRIDGE]),
    Clause(accept=True, fields=[_NEIGHBOUR, Field(24, "H", NUD_PERMANENT, NUD_PERMANENT)]),
    Clause(accept=False, fields=[_NEIGHBOUR, Field(12, "I", 0)]),  # ARP and neighbour discovery
    Clause(accept=True, fields=[_NEIGHBOUR]),
)
"""Filter clauses that accept replaced routes and manually set neighbour and FDB entries."""


def attach_filter(sock: socket.socket, program: Sequence[bytes]) -> None:
    """Attach the instructions of a classic BPF program to a socket."""
    code = ctypes.create_string_buffer(b"".join(program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, header)


def subscribe(
    protocol: int,
    groups: Collection[int],
    clauses: Sequence[Clause] = (),
    *,
    peers: bool = False,
) -> socket.socket:
    """Return a non-blocking socket for notifications of the calling thread's network namespace.

    Args:
        protocol: the netlink family.
        groups: its multicast groups.
        clauses: the filter rules. The first match decides, and datagrams that match none are
            dropped. Without rules, all datagrams are accepted.
        peers: also receive the notifications of namespaces that have an id (nsid) in this one.

    Raises:
        OSError: the kernel lacks the protocol, or the process lacks a privilege.
    """
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_NETLINK, kind, protocol))
        set_buffer(sock, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        if clauses:
            attach_filter(sock, _compile(clauses))
        if peers:
            sock.setsockopt(SOL_NETLINK, _NETLINK_LISTEN_ALL_NSID, 1)
        sock.bind((0, sum(1 << (group - 1) for group in groups)))
        sock = lifted(sock)
        stack.pop_all()
    return sock


def receive(sock: socket.socket) -> Iterator[tuple[bytes | None, int | None]]:
    """Yield the pending datagrams, each with the nsid of its namespace, or None for our own.

    None in place of a datagram means that the kernel has discarded some.
    """
    for _ in range(MAX_DATAGRAMS):
        try:
            data, controls, _, _ = sock.recvmsg(DATAGRAM, socket.CMSG_SPACE(_NSID.size))
        except BlockingIOError:
            return
        except OSError:  # ENOBUFS
            yield None, None
        else:
            nsid = None
            if controls:
                _, _, payload = controls[0]
                (nsid,) = _NSID.unpack(payload)
            yield data, nsid


def _compile(clauses: Sequence[Clause]) -> list[bytes]:
    """Compile filter clauses into classic BPF instructions."""
    program: list[tuple[int, int, int, int]] = []
    for clause in (*clauses, Clause(accept=False)):
        for position, (offset, layout, value, mask) in enumerate(clause.fields, 1):
            rest = 3 * (len(clause.fields) - position) + 1
            program += [
                (_LOAD[layout], 0, 0, offset),
                (_AND, 0, 0, _as_loaded(layout, mask)),
                (_JUMP_IF_EQUAL, 0, rest, _as_loaded(layout, value)),
            ]
        accepted_bytes = DATAGRAM if clause.accept else 0
        program.append((_RETURN, 0, 0, accepted_bytes))
    return [struct.pack("HBBI", *instruction) for instruction in program]


def _as_loaded(layout: str, value: int) -> int:
    """Return a host-order integer as BPF sees it when loading in network byte order."""
    bits = 8 * struct.calcsize(layout)
    return int.from_bytes(struct.pack(layout, value % (1 << bits)), "big")
