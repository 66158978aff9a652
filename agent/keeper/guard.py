"""Restores a table that keeps ports closed, while no daemon runs.

After ``nft flush ruleset``, an engine's proxy still listens on the ports that it publishes. What is
held is a subscription to nftables: its key is the table, and its file has the table's commands.
"""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

from agent.keeper.handover import Held
from agent.linux.subscription import receive
from agent.processes import readable
from swarm.linux.nftables import Nftables, NftablesError


async def table_changed(subscription: socket.socket, table: str) -> None:
    """Wait for a transaction that may concern a table, given as family and name."""
    name = table.split()[1].encode()
    while True:
        await readable(subscription.fileno())
        if sum(data is None or name in data for data, _ in receive(subscription)):
            return


async def restore_table(held: Held) -> None:
    """Write the table now, and whenever its rules differ from that."""
    written: list[object] = []
    with Nftables() as nft:

        def rules() -> list[object]:
            listing = nft.list_table(*held.key.split()) or ()
            return [item["rule"]["expr"] for item in listing if "rule" in item]

        while True:
            with contextlib.suppress(NftablesError):  # another transaction has come between
                if not written or rules() != written:
                    nft.run(Path(held.path).read_text(encoding="ascii"))  # noqa: ASYNC240  # tmpfs
                    written = rules()
            await table_changed(held.sockets[0], held.key)
