"""Remembers how a project ran under Compose, for as long as its move to the swarm is under way.

A client can be killed in the middle of a move. The next deployment then finds stopped containers
without networks and restart policies, and needs this record to bring them back if it fails. The
record is a config that is not part of the stack, so it also outlasts ``swarm compose down``.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection
from dataclasses import asdict, dataclass, field

from swarm.api.docker.swarmkit.specs_pb2 import ConfigSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations
from swarm.docker.convert import Json
from swarmctl.deploy.model import ClusterState, FileName


@dataclass(slots=True, kw_only=True)
class MoveRecord:
    """What a move changes, and how it was before.

    Attributes:
        running: the IDs of the containers that ran.
        restart_policies: the policy of every container, by its ID. It is empty if there is none.
        networks: the requests that create Compose's networks again, by their names.
        endpoints: the containers' settings on those networks, by network and container ID.
        created: the names of the objects that the move creates, by their kind in the Docker API.
    """

    running: list[str] = field(default_factory=list)
    restart_policies: dict[str, Json] = field(default_factory=dict)
    networks: dict[str, Json] = field(default_factory=dict)
    endpoints: dict[str, dict[str, Json]] = field(default_factory=dict)
    created: dict[str, list[str]] = field(default_factory=dict)

    def add_created(self, kind: str, names: Collection[str]) -> None:
        self.created[kind] = sorted({*self.created.get(kind, ()), *names})

    def spec(self, project: str) -> ConfigSpec:
        annotations = Annotations(name=record_name(project).name)
        return ConfigSpec(annotations=annotations, data=json.dumps(asdict(self)).encode())


def record_name(project: str) -> FileName:
    digest = hashlib.sha256(project.encode()).hexdigest()[:8]
    return FileName("config", f"{project[:44]}-{digest}.move")


def read_record(project: str, cluster: ClusterState, containers: Collection[str]) -> MoveRecord:
    """Return the record of an unfinished move of some of these containers, or an empty one."""
    stored = cluster.files.get(record_name(project))
    try:
        record = MoveRecord(**json.loads(stored.spec.data)) if stored else MoveRecord()
    except (ValueError, TypeError):
        return MoveRecord()
    return MoveRecord() if record.restart_policies.keys().isdisjoint(containers) else record
