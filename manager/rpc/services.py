"""The list of gRPC services that a manager serves on port 2377 and on its private socket."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from manager.replication import Log
from manager.rpc.attachments import ResourceAllocator
from manager.rpc.backups import Backups
from manager.rpc.ca import CA, ClientCertificates, Keys, NodeCA
from manager.rpc.control import Control
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.dispatcher import DispatcherService
from manager.rpc.events import Events
from manager.rpc.exec import Exec
from manager.rpc.existing_data import ExistingData
from manager.rpc.health import DockerHealth, with_standard_services
from manager.rpc.images import Images, ImageTransfer
from manager.rpc.log_access import LogService, PrepareLog
from manager.rpc.logs import LogBroker
from manager.rpc.membership import RaftMembership
from manager.rpc.nat_probe import NatProbe
from manager.rpc.network_confirmations import NetworkConfirmations
from manager.rpc.networks import AttachableNetworks, Networks
from manager.rpc.node_move import NodeMove
from manager.rpc.one_off import OneOffJobs
from manager.rpc.plans import Plans
from manager.rpc.policies import Policies
from manager.rpc.projects import Projects
from manager.rpc.releases import Releases
from manager.rpc.requests import StoreClient
from manager.rpc.rollouts import Rollouts
from manager.rpc.scheduler import Scheduler
from manager.rpc.server import RpcService
from manager.rpc.service_names import ServiceNames
from manager.rpc.slots import Slots
from manager.rpc.volume_options import VolumeOptions
from swarm.api.docker.swarmkit import (
    ca_pb2,
    control_pb2,
    dispatcher_pb2,
    health_pb2,
    logbroker_pb2,
    membership_pb2,
    resource_pb2,
)
from swarm.api.overswarm.v1 import (
    backup_pb2,
    diagnostics_pb2,
    events_pb2,
    exec_pb2,
    images_pb2,
    keys_pb2,
    log_pb2,
    migration_pb2,
    networks_pb2,
    plans_pb2,
    policy_pb2,
    projects_pb2,
    reachability_pb2,
    releases_pb2,
    rollouts_pb2,
    scheduler_pb2,
    slots_pb2,
)
from swarm.model import ManagerStatus


def manager_services(
    client: StoreClient,
    *,
    replication: Log,
    dispatcher: Dispatcher,
    diagnostics: Diagnostics,
    clock: Clock,
    root: bytes,
    managers: Callable[[], Mapping[str, ManagerStatus]],
    has_leader: Callable[[], bool],
    check_health: Callable[[str, str], Awaitable[None]],
    apply_autolock: Callable[[], Awaitable[None]],
    evacuate: Callable[[str], Awaitable[None]],
    prepare_log: PrepareLog,
    images: Images | None = None,
    image_transfer: ImageTransfer | None = None,
    one_off_jobs: OneOffJobs,
) -> tuple[RpcService, ...]:
    """Create the handlers of all the manager's gRPC services.

    The arguments are passed on to the handlers.
    """
    logs = LogBroker(client)
    log_changes = asyncio.Lock()
    confirmations = NetworkConfirmations()
    volumes = VolumeOptions(client, diagnostics)
    handlers: tuple[tuple[Any, str, object | None], ...] = (
        (
            control_pb2,
            "Control",
            Control(
                client,
                managers,
                replication.quorum,
                apply_autolock,
                evacuate,
                volumes,
                ExistingData(client, diagnostics),
            ),
        ),
        (resource_pb2, "ResourceAllocator", ResourceAllocator(client)),
        (dispatcher_pb2, "Dispatcher", DispatcherService(dispatcher)),
        (ca_pb2, "CA", CA(client, root)),
        (ca_pb2, "NodeCA", NodeCA(client)),
        (health_pb2, "Health", DockerHealth(has_leader)),
        (
            membership_pb2,
            "RaftMembership",
            RaftMembership(client, replication, managers, check_health, log_changes),
        ),
        (logbroker_pb2, "LogBroker", logs),
        (logbroker_pb2, "Logs", logs),
        (scheduler_pb2, "Scheduler", Scheduler(client)),
        (scheduler_pb2, "ClientCertificates", ClientCertificates(client, managers)),
        (slots_pb2, "Slots", Slots(client, clock)),
        (projects_pb2, "Projects", Projects(client, diagnostics)),
        (releases_pb2, "Releases", Releases(client, clock)),
        (rollouts_pb2, "Rollouts", Rollouts(client, clock)),
        (keys_pb2, "Keys", Keys(client, clock)),
        (networks_pb2, "Networks", Networks(client, confirmations)),
        (networks_pb2, "AttachableNetworks", AttachableNetworks(client, confirmations)),
        (networks_pb2, "ServiceNames", ServiceNames(client)),
        (plans_pb2, "Plans", Plans(client, volumes)),
        (policy_pb2, "Policies", Policies(client)),
        (backup_pb2, "Backups", Backups(client)),
        (diagnostics_pb2, "Diagnostics", diagnostics),
        (exec_pb2, "Exec", Exec(client, one_off_jobs)),
        (log_pb2, "Log", LogService(client, replication, prepare_log, log_changes)),
        (migration_pb2, "NodeMove", NodeMove(client, dispatcher)),
        (reachability_pb2, "Reachability", NatProbe()),
        (events_pb2, "Events", Events(client)),
        (images_pb2, "Images", images),
        (images_pb2, "ImageTransfer", image_transfer),
    )
    services = [
        RpcService(descriptor=module.DESCRIPTOR.services_by_name[name], handler=handler)
        for module, name, handler in handlers
    ]
    return with_standard_services(services, has_leader)
