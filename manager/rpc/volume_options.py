"""Refuses a service whose new volume driver or options an engine would ignore.

Only a mount that a request adds or changes is checked, so a service that runs keeps running.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from manager.cluster.homes import homes_of
from manager.cluster.tasks import has_run
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.node_volumes import MAX_SLOTS, ask_for_volumes, name_in_slot
from manager.rpc.requests import MAX_ID, StoreClient
from manager.store import View, name_of
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1.diagnostics_pb2 import VolumeFacts
from swarm.contract import STACK_LABEL
from swarm.errors import InvalidArgumentError
from swarm.model import Service, ServiceSpec
from swarm.scheduler.constraints import satisfies
from swarm.settings.volume_drivers import PLAIN, VolumeDriver, driver_of
from swarm.specs import mounts_of


class _Change(NamedTuple):
    """A mount's new settings. ``replaces`` says that the service had others for the same volume."""

    mount: specs_pb2.Mount
    replaces: bool


class VolumeOptions:
    """Compares the volume settings of a spec with the volumes that the nodes have."""

    def __init__(self, client: StoreClient, diagnostics: Diagnostics) -> None:
        self._client = client
        self._diagnostics = diagnostics

    async def check(self, spec: ServiceSpec, current: Service | None) -> None:
        """Raise InvalidArgumentError if a node of the service has a volume with other settings."""
        for change in _changes(spec, current):
            view = self._client.store.view
            nodes = _nodes_of(view, spec)
            names = _names(spec, change.mount)
            answers = (
                await ask_for_volumes(self._diagnostics, nodes, names) if nodes and names else {}
            )
            wanted = driver_of(change.mount)
            outdated = set()
            for node_id, copies in answers.items():
                if any(_differs(copy, wanted, if_unknown=change.replaces) for copy in copies):
                    outdated.add(node_id)
            if current is not None and change.replaces:  # These have it, unless they say otherwise.
                outdated |= (_has_run_on(view, current) & nodes) - answers.keys()
            if outdated:
                hosts = ", ".join(sorted(name_of(view.nodes.require(key)) for key in outdated))
                raise InvalidArgumentError(
                    f"volume {change.mount.source[:MAX_ID]} exists on {hosts} with another driver"
                    " or other options, and would keep them: give it another name to get a new"
                    " volume, or restore its settings"
                )


def _volumes(spec: ServiceSpec) -> dict[str, specs_pb2.Mount]:
    mounts = (mount for mount in mounts_of(spec.task) if mount.type == specs_pb2.MOUNT_TYPE_VOLUME)
    return {mount.source: mount for mount in mounts if mount.source}


def _changes(spec: ServiceSpec, current: Service | None) -> Iterator[_Change]:
    """Yield the mounts with new settings.

    One without any takes the volume as it is, unless a stack's file has dropped them.
    """
    earlier = _volumes(current.spec) if current else {}
    for name, mount in _volumes(spec).items():
        before = driver_of(earlier[name]) if name in earlier else PLAIN
        is_declared = driver_of(mount) != PLAIN or STACK_LABEL in mount.volume_options.labels
        if is_declared and driver_of(mount) != before:
            yield _Change(mount, replaces=name in earlier)


def _nodes_of(view: View, spec: ServiceSpec) -> set[str]:
    """Return the nodes on which a service may run: its homes, if each replica has one."""
    nodes = {node.id for node in view.nodes if satisfies(spec.task.placement, node)}
    homes = [home.node_id for home in homes_of(view, spec).values() if home.node_id in nodes]
    is_settled = homes and spec.replicated and len(homes) >= spec.replicated.replicas
    return set(homes) if is_settled else nodes


def _has_run_on(view: View, service: Service) -> set[str]:
    nodes = {task.node_id for task in view.tasks.by_service(service.id) if has_run(task)}
    return nodes | {home.node_id for home in homes_of(view, service.spec).values()}


def _names(spec: ServiceSpec, mount: specs_pb2.Mount) -> set[str]:
    """Return the names of a mount's volumes, or none if they depend on a node or an ID."""
    replicas = spec.replicated.replicas if spec.replicated else 1
    slots = range(1, min(max(replicas, 1), MAX_SLOTS) + 1)
    return {name_in_slot(spec, mount.source, slot) for slot in slots} - {""}


def _differs(copy: VolumeFacts, wanted: VolumeDriver, *, if_unknown: bool) -> bool:
    """Return whether a volume lacks the wanted settings, or ``if_unknown`` if that is not known."""
    if copy.driver.removesuffix(":latest") != wanted.name:
        return True
    # A plugin's volume has no options in the engines that have not created it.
    is_hidden = wanted.name != PLAIN.name and not (copy.options and wanted.options)
    if is_hidden or any("{{" in value for value in wanted.options.values()):
        return if_unknown and bool(wanted.options)
    # Podman adds options in upper case, which it derives from "o".
    own = (key for key in copy.options if key in wanted.options or not key.isupper())
    return {key: copy.options[key] for key in own} != wanted.options
