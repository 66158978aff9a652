"""The constructors from which a manager is assembled."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from manager.ca.own_certificate import OwnCertificate
from manager.ca.reconciler import reconcile_root_ca
from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.keeper_client import AskKeeper, ask_keeper
from manager.images.replicator import Replicator
from manager.process.autolock import Autolock
from manager.process.join import report_address
from manager.process.key_rotation import KeyAge, record_key_age, rotate_keys
from manager.process.log import LogOpener
from manager.process.log_migration import LogFollower
from manager.process.sockets import ServerSockets
from manager.replication import Log
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.server import RpcService
from manager.scheduler import Scheduler
from manager.store import Store
from swarm.net.dialer import TlsDialer

BackgroundTask: TypeAlias = Coroutine[Any, Any, None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Components:
    """The parts of a manager that its creator may replace, for example to simulate its host."""

    store: type[Store] = Store
    dispatcher: type[Dispatcher] = Dispatcher
    scheduler: type[Scheduler] = Scheduler
    diagnostics: type[Diagnostics] = Diagnostics
    select_services: Callable[[Iterable[RpcService]], tuple[RpcService, ...]] = tuple

    # The network
    dialer: type[TlsDialer] = TlsDialer
    sockets: type[ServerSockets] = ServerSockets
    report_address: Callable[[Log, str, TlsDialer], BackgroundTask] = report_address
    ask_keeper: AskKeeper = ask_keeper

    # Files
    log_opener: type[LogOpener] = LogOpener
    log_follower: type[LogFollower] = LogFollower
    image_replicator: type[Replicator] = Replicator

    # Keys and certificates
    autolock: type[Autolock] = Autolock
    certificate: type[OwnCertificate] = OwnCertificate
    reconcile_root_ca: Callable[[Store, Clock], BackgroundTask] = reconcile_root_ca
    record_key_age: Callable[[Store, KeyAge], BackgroundTask] = record_key_age
    rotate_keys: Callable[[Store, KeyAge, float], BackgroundTask] = rotate_keys
