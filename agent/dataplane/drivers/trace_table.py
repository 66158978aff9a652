"""The temporary nftables table with which ``swarm trace`` and the doctor follow packets.

It has a base chain for each :class:`~swarm.reports.packets.Hook`, before or after all other chains
of its netfilter hook. Once a rule has marked a packet for tracing, each chain reports it.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Mapping
from typing import Final

from agent.dataplane.drivers import nftrace
from agent.dataplane.names import WATCH_TABLE
from swarm.errors import HostError
from swarm.linux.nftables import Nftables, NftablesError
from swarm.linux.userns import set_buffer
from swarm.reports.packets import Hook

_BUFFER: Final = 16 << 20
"""Bytes of trace events that the kernel keeps for one table."""

_FIRST: Final = -1000
_LAST: Final = 2**31 - 2  # Only the confirmation of conntrack entries follows.

_BASE_CHAINS: Final[Mapping[str, str]] = {
    Hook.ARRIVED: f"filter hook prerouting priority {_FIRST}",
    Hook.ROUTING: f"filter hook prerouting priority {_LAST}",
    Hook.INPUT: f"filter hook input priority {_FIRST}",
    Hook.DELIVERED: f"filter hook input priority {_LAST}",
    Hook.FORWARD: f"filter hook forward priority {_FIRST}",
    Hook.FORWARDED: f"filter hook forward priority {_LAST}",
    Hook.SENT: f"filter hook output priority {_FIRST}",
    Hook.LEAVING: f"filter hook postrouting priority {_FIRST}",
    Hook.LEFT: f"filter hook postrouting priority {_LAST}",
}


class TraceTable:
    """A table, and the trace events of its namespace. Its methods block.

    Args:
        name: the name of the table, in the family inet.
        rules: each begins with the name of its chain.
        chains: the types of further base chains, by name.

    Attributes:
        nft: the connection that owns the table, once it is open.
        is_complete: whether the kernel has kept all events so far.
    """

    def __init__(self, name: str, rules: Iterable[str], chains: Mapping[str, str]) -> None:
        self.name = name
        self.nft: Nftables
        self.is_complete = True
        self._resources = contextlib.ExitStack()
        self._commands = [
            f"add chain inet {name} {chain} {{ type {kind}; }}"
            for chain, kind in {**_BASE_CHAINS, **chains}.items()
        ]
        self._commands += (f"add rule inet {name} {rule}" for rule in rules)

    def open(self) -> None:
        """Create the table in the current namespace. Call :meth:`close` even if this fails."""
        self.nft = self._resources.enter_context(Nftables())
        self._events = self._resources.enter_context(nftrace.listen())
        set_buffer(self._events, socket.SO_RCVBUF, _BUFFER)
        self._resources.callback(_delete, self.nft, self.name)
        if self.nft.has_table("inet", self.name):  # A daemon that was killed has left it.
            _delete(self.nft, self.name)
        try:
            # The kernel removes an owned table with its socket, also if the daemon is killed.
            self.nft.run(
                "\n".join((f"add table inet {self.name} {{ flags owner; }}", *self._commands))
            )
        except NftablesError:  # The flag needs Linux 5.12 and nftables 0.9.9.
            self.nft.run("\n".join((f"add table inet {self.name}", *self._commands)))

    def read(self) -> list[nftrace.Event]:
        """Return the events since the last call."""
        events, is_complete = nftrace.read(self._events)
        self.is_complete &= is_complete
        return events

    def close(self) -> None:
        self._resources.close()


def remove_leftovers(nft: Nftables) -> None:
    """Remove the tables without an owner that a killed daemon has left in a namespace."""
    for _, name in nft.tables():
        if name.startswith(WATCH_TABLE):
            _delete(nft, name)


def _delete(nft: Nftables, name: str) -> None:
    # It is not added first, because the kernel refuses that for a table with an owner.
    with contextlib.suppress(HostError):  # It is missing, or has another owner.
        nft.run(f"delete table inet {name}")
