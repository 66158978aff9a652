"""Histories of networks and standalone containers, and their results."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum

MANAGER, WORKER = HOSTS = ("manager", "worker")
SWARM, ENGINE = SOCKETS = ("swarm", "engine")
ALIASES = ("db", "web", "shop.example")
CLOSED_NETWORK = "closed"
"""An overlay that is not attachable, and has a task on each host. All histories share it."""
FIXED_MAC = "02:00:00:00:"
"""The prefix of the MAC addresses that histories choose."""
FIRST_FIXED_HOST = 200
"""The lowest last byte of the addresses that histories choose. Automatic ones stay below it."""
GROUP_SIZE = 10
"""Number of consecutive seeds that have the same host-wide steps, and can run side by side."""


class Action(StrEnum):
    CREATE_NETWORK = "network create"
    REMOVE_NETWORK = "network rm"
    CONNECT = "network connect"
    DISCONNECT = "network disconnect"
    CREATE = "create"
    START = "start"
    START_ON_NEW_NETWORK = "start on the new network"
    STOP = "stop"
    RESTART = "restart"
    RENAME = "rename"
    REMOVE = "rm"
    COMPOSE = "compose"
    AWAIT_BACKOFF = "await a long restart delay"
    END_CRASHES = "end the crashes"
    NETWORK_PRUNE = "network prune"
    SYSTEM_PRUNE = "system prune"
    RESTART_ENGINE = "restart the engine"
    RESTART_DAEMON = "restart the daemon"
    REBOOT = "reboot"


PRUNES = (Action.NETWORK_PRUNE, Action.SYSTEM_PRUNE)
RESTARTS = (Action.RESTART_ENGINE, Action.RESTART_DAEMON, Action.REBOOT)


@dataclass(frozen=True)
class Step:
    action: Action
    host: str
    socket: str = SWARM
    container: str = ""
    network: str = ""
    """A name. ``<id:NAME>`` and ``<prefix:NAME>`` stand for a network's ID."""
    body: dict = field(default_factory=dict)
    is_refused: bool = False
    """Whether the command is meant to fail."""
    running: tuple[str, ...] | None = None
    """The containers that should run afterwards, or None if no snapshot follows this step."""

    @property
    def is_host_wide(self) -> bool:
        return self.action in PRUNES + RESTARTS


@dataclass(frozen=True)
class History:
    seed: int
    steps: tuple[Step, ...]

    def on_docker(self) -> History:
        """Return the history as Docker gets it, where a host has only one socket."""
        return replace(self, steps=tuple(replace(step, socket=SWARM) for step in self.steps))


@dataclass
class Result:
    """What a step has led to."""

    status: int = 0
    """0 for a success, or else the HTTP status or exit status."""
    message: str = ""
    setbacks: list[str] = field(default_factory=list)
    """The failures after which the player has tried again."""
    snapshot: dict | None = None
    breakdown: str = ""
    """Why the run has ended at this step."""


Run = list[Result]


def name_prefix(seed: int) -> str:
    """Return how the names of a history's networks and containers begin."""
    return f"s{seed}-"
