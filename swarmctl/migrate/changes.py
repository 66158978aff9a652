"""Lists the changes since the takeover, which an undo loses by restoring Docker's old files."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from typing import Any, Final, TypeAlias

from swarm.api.docker.swarmkit import ca_pb2, control_pb2
from swarm.client import Client
from swarm.contract import PREDEFINED_LABEL
from swarm.model import TaskState

Inventory: TypeAlias = dict[str, Any]
"""A fingerprint of the swarm, for detecting changes.

It has each object's name and digest by kind and ID, and digests of the cluster's keys and settings.
"""

_CONSEQUENCES: Final = {
    "service": ("is removed", "returns", "gets its earlier spec back"),
    "network": ("is removed", "returns", "gets its earlier subnets back"),
    "secret": ("is removed", "returns", "gets its earlier labels back"),
    "config": ("is removed", "returns", "gets its earlier labels back"),
    "node": (
        "is unknown to Docker, and must join again",
        "is a member again",
        "gets its earlier labels and availability back",
    ),
}
"""For each kind of object, the effect of an undo on one that was (created, removed, changed)."""

_CLUSTER: Final = {
    "settings": "the swarm's settings were changed: the earlier ones apply again",
    "tokens": "the join tokens were replaced: the earlier ones are valid again",
    "unlock key": "the unlock key was changed: Docker needs the one from before the migration",
    "root": "the root CA was replaced: all nodes must leave the swarm and join it again",
}


def inventory(daemon: Client) -> Inventory:
    """Return a fingerprint of the swarm's current objects, keys and settings."""
    control = daemon.control
    services = control.ListServices(control_pb2.ListServicesRequest()).services
    networks = control.ListNetworks(control_pb2.ListNetworksRequest()).networks
    cluster = control.ListClusters(control_pb2.ListClustersRequest()).clusters[0]
    running = defaultdict(list)
    for task in control.ListTasks(control_pb2.ListTasksRequest()).tasks:
        if max(task.desired_state, task.status.state) <= TaskState.RUNNING:
            running[task.service_id].append(task.id)
    return {
        "service": _specs(services),
        "network": {
            network.id: [network.spec.annotations.name, _digest(network.ipam)]
            for network in networks
            if PREDEFINED_LABEL not in network.spec.annotations.labels
        },
        "secret": _specs(control.ListSecrets(control_pb2.ListSecretsRequest()).secrets),
        "config": _specs(control.ListConfigs(control_pb2.ListConfigsRequest()).configs),
        "node": {
            node.id: [node.description.hostname or node.id, _digest(node.spec)]
            for node in control.ListNodes(control_pb2.ListNodesRequest()).nodes
        },
        "tasks": dict(running),
        "settings": _digest(cluster.spec),
        "tokens": _digest(cluster.root_ca.join_tokens),
        "unlock key": _digest(daemon.ca.GetUnlockKey(ca_pb2.GetUnlockKeyRequest()).unlock_key),
        "root": _digest(cluster.root_ca.ca_cert),
    }


def lost_changes(before: Inventory, now: Inventory) -> list[str]:
    """Compare two fingerprints of the swarm, and describe each change that an undo would lose."""
    lines = []
    for kind, (created, removed, changed) in _CONSEQUENCES.items():
        old = before[kind]
        new = now[kind]
        for object_id, (name, digest) in sorted({**old, **new}.items(), key=lambda item: item[1]):
            if object_id not in old:
                lines.append(f"{kind} {name} is new: it {created}")
            elif object_id not in new:
                lines.append(f"{kind} {name} was removed: it {removed}")
            elif old[object_id][1] != digest:
                lines.append(f"{kind} {name} was changed: it {changed}")
    for service_id, task_ids in sorted(now["tasks"].items()):
        count = len(set(task_ids) - set(before["tasks"].get(service_id, ())))
        if count and not service_id:
            lines.append(f"containers were attached to networks ({count}): they must be restarted")
        elif count and service_id in before["service"]:
            name = before["service"][service_id][0]
            lines.append(f"service {name} has new tasks ({count}): they are stopped or replaced")
    lines += [text for key, text in _CLUSTER.items() if before[key] != now[key]]
    return lines


def _specs(items: Any) -> dict[str, list[str]]:
    return {item.id: [item.spec.annotations.name, _digest(item.spec)] for item in items}


def _digest(value: Any) -> str:
    data = value if isinstance(value, bytes) else value.SerializeToString(deterministic=True)
    return hashlib.sha256(data).hexdigest()[:16]
