"""Restores the nftables table that protects published ports while no daemon is running.

After ``nft flush ruleset``, an engine's proxy still listens on the ports that it publishes. The
keeper therefore holds a socket that is subscribed to nftables events. ``Held.key`` names the table,
and the file at ``Held.path`` contains the commands that create it.
"""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

from agent.keeper.protocol import Held
from agent.linux.subscription import receive
from agent.processes import readable
from swarm.linux.nftables import Nftables, NftablesError


async def table_changed(subscription: socket.socket, table: str) -> None:
    """Wait for an nftables transaction that may affect ``table``, given as "FAMILY NAME"."""
    name = table.split()[1].encode()
    while True:
        await readable(subscription.fileno())
        events = list(receive(subscription))  # Drain the socket, even after a match.
        if any(data is None or name in data for data, _ in events):
            return


async def restore_table(held: Held) -> None:
    """Write an nftables table, and rewrite it whenever another program changes its rules."""
    written: list[object] = []
    with Nftables() as nft:

        def rules() -> list[object]:
            listing = nft.list_table(*held.key.split()) or ()
            return [item["rule"]["expr"] for item in listing if "rule" in item]

        while True:
            with contextlib.suppress(NftablesError):  # A concurrent transaction interfered.
                if not written or rules() != written:
                    nft.run(Path(held.path).read_text(encoding="ascii"))  # noqa: ASYNC240  # tmpfs
                    written = rules()
            await table_changed(held.sockets[0], held.key)
