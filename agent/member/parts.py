"""The components through which a member reaches its host and other nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.config import Options
from agent.dataplane import Dataplane
from agent.dataplane.drivers.host_routes import routes_label
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.flows import FlowRecorder
from agent.gossip import Gossip
from agent.keeper.order_listener import OrderListener
from agent.linux import privileges
from agent.member.certificate import load_credentials
from agent.member.manager import ManagerProcess
from agent.member.manager_client import ManagerClient
from agent.member.restart import host_stays_up
from agent.member.restored_manager import RestoreWatcher
from agent.tasks.runner import TaskRunner
from swarm.identity.certs import Credentials
from swarm.net.dialer import TlsDialer
from swarm.util.ip import IPNetwork


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberParts:
    """Factories and functions that use the kernel, sockets or other processes.

    The simulation passes models of them, and runs the rest of the agent unchanged.
    """

    load_credentials: Callable[[Options, bytes], Awaitable[Credentials]] = load_credentials
    dialer: type[TlsDialer] = TlsDialer
    manager: type[ManagerProcess] = ManagerProcess
    manager_client: type[ManagerClient] = ManagerClient
    restore_watcher: type[RestoreWatcher] = RestoreWatcher
    gossip: type[Gossip] = Gossip
    order_listener: Callable[[Path], OrderListener] = OrderListener
    dataplane: type[Dataplane] = Dataplane
    flows: type[FlowRecorder] = FlowRecorder
    engine: Callable[[Path | None], HostEngine] = HostEngine
    plugins: type[Plugins] = Plugins
    task_runner: type[TaskRunner] = TaskRunner
    require_namespaces: Callable[[], None] = privileges.require_namespaces
    routes_label: Callable[[Iterable[IPNetwork]], str] = routes_label
    host_stays_up: Callable[[], bool] = host_stays_up


MEMBER_PARTS: Final = MemberParts()
