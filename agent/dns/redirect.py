"""Makes a DNS server available at 127.0.0.11:53 in a container.

The sockets are created in the container's network namespace, on random ports of 127.0.0.11, and the
nftables table ``overswarm_dns`` translates port 53 to them. So the container can run a DNS server
of its own on port 53.

Docker does the same in its containers, with a chain of priority -100. Ours comes before it. Names
that we do not know are forwarded to Docker's server from the container's namespace, with a mark
that our chain lets pass.

Podman and others add the host's name servers to the container's, and some C libraries ask all of
them and take the first answer. So queries to other addresses can be translated, too.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final

from agent.linux import conntrack
from agent.linux.descriptors import lifted
from agent.linux.rtnetlink import LOOPBACK, loopback_up
from agent.linux.subscription import attach_filter
from agent.nft import compare
from agent.nft.table import Chain, Table, change_commands, delete_commands, replace_commands
from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Listing, Nftables, NftablesError
from swarm.linux.userns import set_buffer

ADDRESS: Final = "127.0.0.11"
ON_OVERLAY: Final = "overlay:"
"""Prefix that marks an upstream server as reachable only from the container's namespace."""
RECEIVE_BUFFER: Final = 1 << 20
"""Receive buffer size in bytes, for queries that arrive while the event loop is busy."""

_TABLE: Final = "ip overswarm_dns"
_DNS_PORT: Final = 53
_ANY_PORT: Final = 1
_MARK: Final = 0x6F76646E
"""Packet mark of the queries that are forwarded from inside a container."""

_NOT_FROM_LOOPBACK: Final = tuple(
    struct.pack("HBBi", *instruction)
    for instruction in (
        (0x20, 0, 0, -0x1000 + 8),  # ld ifindex
        (0x15, 0, 1, LOOPBACK),  # jeq
        (0x06, 0, 0, 0),  # drop
        (0x06, 0, 0, -1),  # accept
    )
)


def open_sockets(
    netns: str, others: Collection[str] = (), inherited: Sequence[socket.socket] = ()
) -> tuple[socket.socket, socket.socket, Table]:
    """Open a container's UDP and TCP DNS sockets, and return them with their redirect table.

    The ports of an existing redirect are used again, because the kernel keeps sending the queries
    of clients with a long-lived socket there. Call it in a worker thread.

    Args:
        netns: path of the container's network namespace, which the sockets keep alive.
        others: IPv4 addresses of other name servers whose queries are also redirected.
        inherited: the UDP and the TCP socket of an earlier daemon. They are closed unless the
            redirect leads to them.

    Raises:
        NotFoundError: the namespace does not exist.
        InvalidArgumentError: the path is not a network namespace.
        HostError: the sockets or the redirect cannot be created.
    """
    with ExitStack() as cleanup:
        for sock in inherited:
            cleanup.enter_context(sock)
        try:
            with in_netns(netns), Nftables() as nft:
                loopback_up()
                listing = compare.read(nft, Table(name=_TABLE))
                ports = _ports(listing or [])
                if ports == [sock.getsockname()[1] for sock in inherited]:
                    udp, tcp = inherited
                else:
                    cleanup.close()
                    udp = cleanup.enter_context(_bind(socket.SOCK_DGRAM, ports[0]))
                    tcp = cleanup.enter_context(_bind(socket.SOCK_STREAM, ports[1]))
                bound = [udp.getsockname()[1], tcp.getsockname()[1]]
                table = _table(bound[0], bound[1], others)
                if listing is None:  # Only create: the monitor takes a deletion for damage.
                    nft.run("\n".join(change_commands(None, table, {}, {})))
                elif ports != bound or not _is_intact(listing, others):
                    nft.run("\n".join(replace_commands(table, {})))
                if ports != bound:
                    _forget_clients(others)
        except (NftablesError, OSError) as error:
            raise HostError(f"cannot answer at {ADDRESS}:53 in {netns}: {error}") from error
        cleanup.pop_all()
        return udp, tcp, table


def upstream_socket(
    netns: str, kind: socket.SocketKind, server: str, *, ordinary: bool = False
) -> socket.socket:
    """Return a socket in a container that bypasses the redirect. Call it in a worker thread.

    Answers can open outbound rules, so the container must not reply in the name of a server on its
    networks. The socket ignores local packets, and the router drops those with a forged source.
    An ``ordinary`` socket has neither that filter nor the mark that bypasses the redirect.

    Raises:
        OSError: the host refused.
        SwarmError: the namespace does not exist.
    """
    with in_netns(netns):
        sock = socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, kind)
    try:
        if server != ADDRESS and not ordinary:
            attach_filter(sock, _NOT_FROM_LOOPBACK)
        sock.setblocking(False)
        if not ordinary:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _MARK)
        return lifted(sock)
    except OSError:
        sock.close()
        raise


def remove(netns: str) -> None:
    """Remove the redirect from a container, if there is one. Call it in a worker thread.

    Raises:
        SwarmError: the namespace does not exist, or the kernel refused.
    """
    with in_netns(netns), Nftables() as nft:
        nft.run("\n".join(delete_commands(_TABLE)))
        _forget_clients()


def _forget_clients(others: Iterable[str] = ()) -> None:
    """Delete the conntrack entries of UDP queries that lead to ADDRESS or to ``others``.

    Only a client's first query traverses the NAT rules. One that keeps its socket, as nginx does,
    would go on asking the previous server, even if that is closed.
    """
    servers = {socket.inet_aton(address) for address in (ADDRESS, *others)}

    def is_stale(entry: conntrack.Connection) -> bool:
        is_query = (entry.protocol, entry.port) == (socket.IPPROTO_UDP, _DNS_PORT)
        return is_query and entry.backend.packed in servers

    with suppress(HostError):  # The check of the kernel reports that conntrack netlink is missing.
        if stale := list(filter(is_stale, conntrack.find(servers))):
            conntrack.delete(stale)


def _table(udp: int, tcp: int, others: Iterable[str]) -> Table:
    servers = f"ip daddr {{ {', '.join(sorted({ADDRESS, *others}))} }}"
    rules = (
        f"meta mark {_MARK:#x} accept",
        f"{servers} udp dport 53 dnat to {ADDRESS}:{udp}",
        f"{servers} tcp dport 53 dnat to {ADDRESS}:{tcp}",
    )
    chains = {"output": Chain("output priority -101", rules, "nat")}
    return Table(name=_TABLE, owner="dns", chains=chains)


def _is_intact(listing: Listing, others: Iterable[str]) -> bool:
    """Return whether a redirect table is right apart from its target ports, which are overwritten.

    With equal ports, the expected listing is the same for all containers, and is built only once.
    """
    for target in _targets(listing):
        target["port"] = _ANY_PORT
    return not compare.difference(_table(_ANY_PORT, _ANY_PORT, others), listing)


def _targets(listing: Listing) -> list[Any]:
    """Return the arguments of the ``dnat`` statements in a listing."""
    targets = []
    for item in listing:
        expressions = item.get("rule", {}).get("expr", ())
        targets += [part["dnat"] for part in expressions if "dnat" in part]
    return targets


def _ports(listing: Listing) -> list[int]:
    """Return the UDP and TCP target ports of a redirect table, or zeros if it is malformed."""
    ports = [target.get("port") for target in _targets(listing)]
    if len(ports) == 2 and all(isinstance(port, int) for port in ports):
        return ports
    return [0, 0]


def _bind(kind: socket.SocketKind, port: int) -> socket.socket:
    """Return a socket on the given port, or on another one if that is in use."""
    sock = socket.socket(socket.AF_INET, kind)
    try:
        sock.setblocking(False)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            set_buffer(sock, socket.SO_RCVBUF, RECEIVE_BUFFER)
        try:
            sock.bind((ADDRESS, port))
        except OSError:
            if not port:
                raise
            sock.bind((ADDRESS, 0))
        return lifted(sock)
    except OSError:
        sock.close()
        raise
