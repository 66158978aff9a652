"""Answers the containers' DNS queries while no daemon runs: ``dns_standby RUN_DIR DAEMON_PID PARKED CONTROL``.

It gets their sockets from :mod:`agent.dns.keeper`, and the names as the daemon has left them in the run directory. Most of
the agent is imported only when the first query arrives. It ends when the next daemon answers, or with the last container.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import random
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from agent.dns import keeper
from agent.processes import readable

if TYPE_CHECKING:
    from agent.dns.server import Server

POLL_SECONDS: Final = 1.0
OUTDATED_POLLS: Final = 60
"""For this long, another daemon may run without taking over. One of release 0.2.0 never does, and opens new sockets."""


async def stand_by(
    run_dir: Path, daemon: str, parked: dict[str, keeper.Parked], control: socket.socket
) -> None:
    async with asyncio.TaskGroup() as group:
        servers = functools.cache(lambda: _servers(run_dir, group))
        tasks = {key: group.create_task(_answer(each, servers)) for key, each in parked.items()}
        successor, polls = None, 0
        while parked and (run_dir / keeper.CONTROL_SOCKET).exists() and polls < OUTDATED_POLLS:
            if await readable((successor or control).fileno(), within=POLL_SECONDS):
                if successor is None:
                    successor, daemon = _hand_over(control, parked), _daemon(run_dir)
                    continue
                with successor, contextlib.suppress(OSError):
                    if successor.recv(1):
                        break
                successor = None
            polls = polls + 1 if _daemon(run_dir) not in {"", daemon} else 0
            for key in _ended(parked):  # a socket keeps its network namespace alive
                tasks.pop(key).cancel()
                del parked[key]
        for task in tasks.values():
            task.cancel()


async def _answer(
    parked: keeper.Parked, servers: Callable[[], Callable[[keeper.Parked], Server]]
) -> None:
    with contextlib.closing(parked):
        await readable(parked.udp.fileno(), parked.tcp.fileno())
        with contextlib.closing(servers()(parked)) as server:
            await server.listen(parked.udp, parked.tcp)
            await asyncio.get_running_loop().create_future()


def _servers(run_dir: Path, group: asyncio.TaskGroup) -> Callable[[keeper.Parked], Server]:
    """Read the names, and return what makes the server of a container."""
    from agent.dns.forwarder import Forwarder, parse_upstreams
    from agent.dns.server import Server
    from agent.networks.saved_names import saved_names

    (names, gate, interfaces), rng = saved_names(run_dir), random.SystemRandom()
    forwarder = Forwarder(rng=rng)
    return lambda parked: Server(
        names=names,
        networks=parked.networks,
        upstreams=parse_upstreams(parked.upstreams, parked.netns),
        forwarder=forwarder,
        rng=rng,
        group=group,
        admit=functools.partial(gate.admit, interfaces[parked.key])
        if parked.key in interfaces
        else None,
    )


def _hand_over(control: socket.socket, parked: dict[str, keeper.Parked]) -> socket.socket:
    successor = control.accept()[0]
    successor.settimeout(keeper.HANDOVER_SECONDS)
    with contextlib.suppress(OSError):  # it has died, which the next read shows
        keeper.send(successor, parked.values())
        successor.shutdown(socket.SHUT_WR)
    return successor


def _ended(parked: dict[str, keeper.Parked]) -> list[str]:
    return [key for key, each in parked.items() if not os.path.exists(each.netns)]  # noqa: PTH110  # never raises


def _daemon(run_dir: Path) -> str:
    """Return the process id of the daemon that has started last."""
    try:
        return (run_dir / "daemon.lock").read_text(encoding="ascii")
    except (OSError, ValueError):
        return ""


if __name__ == "__main__":
    _run_dir, _pid, _parked, _control = sys.argv[1:]
    _queue, _listener = (socket.socket(fileno=int(each)) for each in (_parked, _control))
    asyncio.run(stand_by(Path(_run_dir), _pid, keeper.receive(_queue), _listener))
