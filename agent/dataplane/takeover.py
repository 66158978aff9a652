"""Adopts the kernel state of a previous agent without interrupting traffic."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Literal

from agent.dataplane import names
from agent.dataplane.drivers import compat_tuning
from agent.dataplane.host.outbound import IFNAME
from agent.dataplane.model import (
    LocalEndpoint,
    OverlayNetwork,
    ReconcileFailure,
    ReconcileReport,
    WantedState,
)
from agent.dataplane.plan.objects import ContainerInterface
from agent.dataplane.reconciler import Reconciler
from swarm.errors import SwarmError


def reconcile(node: Reconciler, wanted: WantedState) -> ReconcileReport:
    """Bring the whole node into the wanted state, without touching what is already right."""
    operations = node.runner.operations
    node.networks.clear()
    failures = _protect_encrypted(node, [net for net in wanted.networks if net.encrypted])
    rejected = {failure.id for failure in failures}
    kept = {names.router_name(network.id) for network in wanted.networks}
    removed = tuple(router for router in node.kernel.routers() if router not in kept)
    for router in removed:
        node.remove_router(router)
    if wanted.networks:
        node.senders.take_over(wanted.networks, {peer.vtep for peer in wanted.peers})
    node.outbound.recall()
    node.outbound.mtu = node.kernel.uplink_mtu()
    adopted: list[str] = []
    attached: list[str] = []
    gone: list[str] = []
    for requested in wanted.networks:
        if requested.id in rejected:
            continue
        missing = []
        with _recording(failures, "network", requested.id):
            missing = _adopt(node, requested, wanted, failures)
            adopted += node.networks[requested.id].endpoints
        for endpoint in missing:
            if not node.kernel.container_exists(endpoint.netns):
                gone.append(endpoint.id)
                continue
            with _recording(failures, "endpoint", endpoint.id):
                node.attach(endpoint)
                attached.append(endpoint.id)
                node.on_adoption_step()
    _adopt_outbound_access(node, failures)
    node.remove_unused_rules()
    for endpoint in wanted.endpoints:
        if endpoint.network_id not in node.networks:
            reason = f"network {endpoint.network_id} is not on this node"
            failures.append(ReconcileFailure("endpoint", endpoint.id, reason))
    return ReconcileReport(
        adopted=tuple(adopted),
        attached=tuple(attached),
        gone=tuple(gone),
        removed=removed,
        failed=tuple(failures),
        operations=node.runner.operations - operations,
    )


def _protect_encrypted(node: Reconciler, networks: list[OverlayNetwork]) -> list[ReconcileFailure]:
    """Set up IPsec for encrypted networks, and return the failures.

    On failure their routers are removed, because they might send clear text.
    """
    node.encryption.unfinished = {network.id: network.vnis for network in networks}
    node.encryption.take_over()
    try:
        for network in networks:
            node.encryption.require_support(network)
        if networks:
            node.encryption.extend()
    except SwarmError as error:
        for network in networks:
            node.kernel.remove_router(names.router_name(network.id))
        node.encryption.unfinished.clear()
        return [ReconcileFailure("network", network.id, str(error)) for network in networks]
    return []


def _adopt(
    node: Reconciler, overlay: OverlayNetwork, wanted: WantedState, failures: list[ReconcileFailure]
) -> list[LocalEndpoint]:
    """Adopt and repair a network's router, and return the endpoints that it lacks."""
    peers = [peer for peer in wanted.peers if peer.network_id == overlay.id]
    network = node.wanted_network(overlay, peers)
    for endpoint in wanted.endpoints:
        if endpoint.network_id == overlay.id:
            with _recording(failures, "endpoint", endpoint.id):
                network.check_endpoint(endpoint)
                network.add_endpoint(endpoint)
    valid, invalid = network.validate_remote(peers)
    failures += invalid
    for peer in valid:
        network.add_remote_endpoint(peer)
    network.vips = {ip for id_, ip in wanted.vips if id_ == overlay.id and overlay.subnet_of(ip)}
    network.routes = {target: via for id_, target, via in wanted.routes if id_ == overlay.id}
    if overlay.encrypted:
        node.encryption.extend(network)
    node.kernel.create_router(network.router)
    observed = node.kernel.observe(network.router, network.objects())
    node.on_adoption_step()
    for item in observed.values():
        if isinstance(item, ContainerInterface) and not item.is_routed:
            compat_tuning.undo(item)
    missing = network.remove_missing_endpoints(observed)
    reasons = node.runner.repair(network.router, network.objects(), observed).failures
    failures += [ReconcileFailure("network", overlay.id, reason) for reason in reasons]
    node.networks[overlay.id] = network
    node.encryption.unfinished.pop(overlay.id, None)
    node.on_adoption_step()
    return missing


def _adopt_outbound_access(node: Reconciler, failures: list[ReconcileFailure]) -> None:
    for network in node.networks.values():
        for endpoint in filter(network.needs_outbound_access, network.endpoints.values()):
            with _recording(failures, "endpoint", endpoint.id):
                node.outbound.add(endpoint)
    reasons = node.outbound.repair().failures
    failures += [ReconcileFailure("endpoint", IFNAME, reason) for reason in reasons]


@contextlib.contextmanager
def _recording(
    failures: list[ReconcileFailure], kind: Literal["network", "endpoint"], id_: str
) -> Iterator[None]:
    """Catch a SwarmError in the block and append it to ``failures``."""
    try:
        yield
    except SwarmError as error:
        failures.append(ReconcileFailure(kind, id_, str(error)))
