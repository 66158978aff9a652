"""The keeper process's entry point, which answers DNS queries while no daemon runs.

Usage: ``dns_standby RUN_DIR DAEMON_PID PARKED CONTROL``.

After an upgrade or downgrade, a keeper of another release runs this: keep the command stable.
The names are those that the daemon has saved. Most of the agent is imported with the first query.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from agent.keeper import guard, legacy, protocol
from agent.keeper.protocol import API, DNS, GUARD, Held
from agent.keeper.standby import Standby
from agent.processes import readable
from agent.supervision import first_of

if TYPE_CHECKING:
    from agent.dns.server import Server


async def stand_by(run_dir: Path, daemon: int, entries: list[Held], control: socket.socket) -> None:
    async def serve_dns(held: Held) -> None:
        await readable(*(sock.fileno() for sock in held.sockets))
        with contextlib.closing(servers()(held)) as server:
            await server.listen(*held.sockets)
            await asyncio.Future()

    async def serve_api(held: Held) -> None:
        await first_of(standby.serve_api(held, daemon), legacy.offer(held))

    async with asyncio.TaskGroup() as group:
        standby = Standby(run_dir)
        servers = functools.cache(lambda: _servers(run_dir, group))
        await standby.run(
            entries, control, {DNS: serve_dns, API: serve_api, GUARD: guard.restore_table}
        )


def _servers(run_dir: Path, group: asyncio.TaskGroup) -> Callable[[Held], Server]:
    """Load the saved DNS names, and return a factory for the containers' DNS servers."""
    from agent.dns.forwarder import Forwarder, parse_upstreams
    from agent.dns.server import Server
    from agent.networks.saved_names import saved_names

    names, gate, interfaces = saved_names(run_dir)
    rng = random.SystemRandom()
    forwarder = Forwarder(rng=rng)

    def create_server(held: Held) -> Server:
        networks, upstreams, *_ = held.settings
        admit = None
        if held.key in interfaces:
            admit = functools.partial(gate.admit, interfaces[held.key])
        return Server(
            names=names,
            networks=tuple(networks),
            upstreams=parse_upstreams(upstreams, held.path),
            forwarder=forwarder,
            rng=rng,
            group=group,
            admit=admit,
        )

    return create_server


if __name__ == "__main__":
    _queue, _control = (socket.socket(fileno=int(number)) for number in sys.argv[3:5])
    _entries = protocol.receive_parked(_queue)
    asyncio.run(stand_by(Path(sys.argv[1]), int(sys.argv[2]), _entries, _control))
