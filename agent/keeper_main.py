"""The keeper process's entry point, which stands in for the daemon while none runs.

Usage: ``python -m agent.keeper_main RUN_DIR DAEMON_PID PARKED CONTROL``.

After an upgrade or downgrade, a shell of another release runs this: keep the command stable.
DNS answers come from the names that the daemon has saved. The modules that load them take most of a
second to import, so a thread does that while the other sockets are already served.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import random
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.process.footprint import prepare
from swarm.process.name import set_process_name

if __name__ == "__main__":
    prepare()  # This shortens the imports below, for which queries wait after a crash.

import structlog

from agent.keeper import guard, protocol
from agent.keeper.activation import SocketActivation
from agent.keeper.order_listener import OrderListener
from agent.keeper.protocol import API, DNS, GUARD, ORDERS, READY, Held
from agent.keeper.standby import Standby
from swarm.contract import KEEPER_NAME
from swarm.process.log import configure
from swarm.process.stderr import write_in_background

if TYPE_CHECKING:
    from agent.dns.server import Server

log = structlog.get_logger(component="keeper")


async def stand_by(run_dir: Path, daemon: int, entries: list[Held], control: socket.socket) -> None:
    loaded = asyncio.Event()
    create_server: Callable[[Held], Server] | None = None

    async def load() -> None:
        nonlocal create_server
        if any(held.kind == DNS for held in entries):
            try:
                create_server = await _load_servers(run_dir, group)
            except Exception:  # The next daemon still needs the sockets.
                log.exception("keeper.duty.failed", kind=DNS)
        loaded.set()
        for held in entries:
            if held.kind == READY:
                held.close()

    async def serve_dns(held: Held) -> None:
        await loaded.wait()
        if create_server is None:
            return await asyncio.Future[None]()
        with contextlib.closing(create_server(held)) as server:
            await server.listen(*held.sockets)
            try:
                return await asyncio.Future[None]()
            finally:
                await server.drain()

    async def take_orders(_: Held) -> None:
        listener = OrderListener(run_dir, before_signal=SocketActivation(daemon).turn_off)
        while True:
            await standby.without_successor(listener.listen)

    async with asyncio.TaskGroup() as group:
        group.create_task(load())
        standby = Standby(run_dir)
        kept = [held for held in entries if held.kind != READY]
        await standby.run(
            kept,
            control,
            {
                DNS: serve_dns,
                API: functools.partial(standby.serve_api, daemon=daemon),
                GUARD: guard.restore_table,
                ORDERS: take_orders,
            },
        )


async def _load_servers(run_dir: Path, group: asyncio.TaskGroup) -> Callable[[Held], Server]:
    """Load the saved DNS names, and return a factory for the containers' DNS servers."""
    for module in ("agent.dns.server", "agent.networks.saved_names"):
        await asyncio.to_thread(importlib.import_module, module)
    from agent.dns.forwarder import Forwarder, parse_upstreams
    from agent.dns.server import Server
    from agent.networks.saved_names import saved_names

    names, gate, interfaces, links, services = saved_names(run_dir)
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
            links=links.get(held.key, {}),
            service_id=services.get(held.key, ""),
        )

    return create_server


def main(arguments: list[str]) -> None:
    set_process_name(KEEPER_NAME)
    write_in_background()
    configure()
    run_dir, daemon, parked, control = arguments
    try:
        entries = protocol.receive_parked(socket.socket(fileno=int(parked)))
        listener = socket.socket(fileno=int(control))
        asyncio.run(stand_by(Path(run_dir), int(daemon), entries, listener))
    except Exception:
        log.exception("keeper.failed")
        sys.exit(1)


if __name__ == "__main__":
    main(sys.argv[1:5])
