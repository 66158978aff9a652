"""A library for writing external schedulers.

A scheduler decides which task runs on which node. The managers give the task its addresses, names
and ports, send it to the node, and explain what they refuse::

    async with connect(managers, load_credentials(directory), directory=sockets) as client:
        web = await client.create_service(spec)
        answer = await client.create_tasks([TaskPlacement(node_id=node, service_id=web.id, slot=1)])
        for refusal in answer.refused:
            print(refusal.reason, refusal.message, refusal.help)
        cluster = ClusterState()
        async for update in client.watch():
            cluster.apply(update)

Start reading at ``client``, which connects to the managers. ``model`` defines the messages, and
``codec`` converts them. ``state`` keeps a local copy of the cluster's objects, and ``constraints``
evaluates placement constraints. ``renewal`` keeps the client certificate valid.
"""

from swarm.scheduler.client import (
    SchedulerClient,
    connect,
    connect_local,
    load_credentials,
    load_managers,
)
from swarm.scheduler.model import (
    Allocation,
    CreateTasksResult,
    Event,
    EventKind,
    Lease,
    LeaseLostError,
    PlacedTask,
    PlacementResult,
    Refusal,
    RefusalReason,
    Refusals,
    TaskPlacement,
    WatchChange,
    WatchKind,
    WatchUpdate,
)
from swarm.scheduler.state import ClusterState

__all__ = [
    "Allocation",
    "ClusterState",
    "CreateTasksResult",
    "Event",
    "EventKind",
    "Lease",
    "LeaseLostError",
    "PlacedTask",
    "PlacementResult",
    "Refusal",
    "RefusalReason",
    "Refusals",
    "SchedulerClient",
    "TaskPlacement",
    "WatchChange",
    "WatchKind",
    "WatchUpdate",
    "connect",
    "connect_local",
    "load_credentials",
    "load_managers",
]
