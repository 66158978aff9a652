"""Restores the nftables table that protects published ports while no daemon is running.

After ``nft flush ruleset``, an engine's proxy still listens on the ports that it publishes. The
keeper therefore holds a socket that is subscribed to nftables events. ``Held.key`` names the table,
and the file at ``Held.path`` contains the commands that create it.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Final

import structlog

from agent.keeper.protocol import Held
from agent.lifecycle.processes import readable
from agent.linux.subscription import receive
from swarm.errors import HostError
from swarm.linux.nftables import LibraryCrashError, Nftables, NftablesError

RETRY_DELAY: Final = 2.0
"""Seconds between attempts while libnftables is unusable."""

log = structlog.get_logger(component="keeper")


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

        def restore() -> None:
            with contextlib.suppress(LibraryCrashError):  # A newer nft has added a rule.
                if written and rules() == written:
                    return
            nft.run(Path(held.path).read_text(encoding="ascii"))
            written[:] = rules()

        while True:
            try:
                with contextlib.suppress(NftablesError):  # A concurrent transaction interfered.
                    await asyncio.to_thread(restore)
            except HostError as error:
                log.warning("allowlists.unrestored", reason=str(error))
                await asyncio.sleep(RETRY_DELAY)
            else:
                await table_changed(held.sockets[0], held.key)
