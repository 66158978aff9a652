"""Finds the nodes on which other services have a service's local volumes. This does no I/O.

A single replica, such as a backup beside a database, means that data, and would find an empty
volume anywhere else. Several replicas are spread as on Docker Swarm, with a copy on each node.
"""

from __future__ import annotations

from manager.cluster.homes import homes_of
from manager.cluster.tasks import is_active, is_assigned
from manager.store import View
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.jobs import job_size
from swarm.model import Node, Service, ServiceSpec, TaskSpec
from swarm.settings.local_data import is_local_data, may_leave_data
from swarm.specs import mounts_of
from swarm.util.caching import bytes_cache


def nodes_of_partners(view: View, service: Service) -> list[Node]:
    """Return the nodes that a service prefers: its partners' homes, then those of their tasks."""
    own = _volumes(service.spec)
    if not own or not _is_single(service.spec):
        return []
    homes: list[str] = []
    in_use: list[str] = []
    for other in view.services.mounting(own):
        if other.id != service.id and own & _volumes(other.spec):
            homes += [home.node_id for home in homes_of(view, other.spec).values()]
            tasks = filter(is_assigned, filter(is_active, view.tasks.by_service(other.id)))
            in_use += [task.node_id for task in tasks]
    node_ids = dict.fromkeys((*sorted(homes), *sorted(in_use)))
    return list(filter(None, map(view.nodes.get, node_ids)))


def _is_single(spec: ServiceSpec) -> bool:
    if spec.replicated_job is not None:
        return job_size(spec).completions == 1
    return spec.replicated is not None and spec.replicated.replicas == 1


def _volumes(spec: ServiceSpec) -> frozenset[str]:
    """Return the local volumes whose data a service reads or writes on one node."""
    is_on_all_nodes = spec.global_ is not None or spec.global_job is not None
    if is_on_all_nodes or may_leave_data(spec.annotations.labels):
        return frozenset()
    return _container_volumes(spec.task.container)


@bytes_cache(maxsize=4096)
def _container_volumes(container: bytes | None) -> frozenset[str]:
    names = set()
    for mount in mounts_of(TaskSpec(container=container)):  # These are copies.
        mount.read_only = False
        is_volume = mount.type == specs_pb2.MOUNT_TYPE_VOLUME
        if is_volume and is_local_data(mount) and "{{" not in mount.source:
            names.add(mount.source)
    return frozenset(names)
