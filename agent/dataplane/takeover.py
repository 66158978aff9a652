"""Adopts the kernel state of a previous agent without interrupting traffic.

The whole wanted state is loaded at once, so the host's guards never rest on a part of it. Comparing
a router or a container with that state is slow, and can wait until something needs it: see
:meth:`Reconciler.take_over`. Until then, it works as it did while no agent ran.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, Literal

from agent.dataplane import names
from agent.dataplane.host.outbound import IFNAME
from agent.dataplane.inherited import Inherited
from agent.dataplane.kernel.kernel import RouterLinks
from agent.dataplane.model import (
    LocalEndpoint,
    OverlayNetwork,
    ReconcileFailure,
    ReconcileReport,
    WantedState,
)
from agent.dataplane.reconciler import Reconciler
from swarm.errors import SwarmError

CONTAINERS_PER_STEP: Final = 32
"""Maximum number of container interfaces checked in one call to the worker thread.

This bounds how long a check can delay an attach.
"""


def reconcile(node: Reconciler, wanted: WantedState, *, defer: bool = False) -> ReconcileReport:
    """Bring the whole node into the wanted state, without touching what is already right.

    With ``defer``, containers, and routers that have exactly the wanted links, are only checked
    when they are needed, or by :func:`continue_takeover`.
    """
    operations = node.runner.operations
    node.networks.clear()
    node.inherited = Inherited()
    failures = node.inherited.failures
    failures += _prepare_encrypted(node, [net for net in wanted.networks if net.encrypted])
    rejected = {failure.id for failure in failures}
    kept = {names.router_name(network.id) for network in wanted.networks}
    removed = tuple(router for router in node.kernel.routers() if router not in kept)
    for router in removed:
        node.remove_router(router)
    if wanted.networks:
        node.senders.take_over(wanted.networks, {peer.vtep for peer in wanted.peers})
    node.outbound.recall()
    node.outbound.mtu = node.kernel.uplink_mtu()
    links = {}
    for requested in wanted.networks:
        if requested.id not in rejected:
            with _recording(failures, "network", requested.id):
                links[requested.id] = node.kernel.watch_router(names.router_name(requested.id))
                _load(node, requested, wanted, failures)
    # A check removes the host's unused rules, so none may run before all networks are loaded.
    adopted: list[str] = []
    attached: list[str] = []
    for network_id in node.network_ids():
        missing = _compare_links(node, network_id, links[network_id])
        adopted += node.networks[network_id].endpoints
        for endpoint in missing:
            if not node.kernel.container_exists(endpoint.netns):
                node.inherited.gone.append(endpoint.id)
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
    while not defer and (pending := _pending(node)):
        _take_over_some(node, pending[0])
    report = _report(node, operations)
    return replace(report, adopted=tuple(adopted), attached=tuple(attached), removed=removed)


def continue_takeover(node: Reconciler) -> ReconcileReport:
    """Do one step of a deferred takeover, and return all findings since the last report."""
    operations = node.runner.operations
    if pending := _pending(node):
        _take_over_some(node, pending[0])
    return _report(node, operations)


def _pending(node: Reconciler) -> list[str]:
    inherited = node.inherited
    return [
        network_id
        for network_id, network in node.networks.items()
        if network_id in inherited.routers or not inherited.endpoints.isdisjoint(network.endpoints)
    ]


def _take_over_some(node: Reconciler, network_id: str) -> None:
    unchecked = node.inherited.among(node.networks[network_id].endpoints)
    node.take_over(network_id, unchecked[:CONTAINERS_PER_STEP])


def _report(node: Reconciler, operations_before: int) -> ReconcileReport:
    """Return the findings so far, and forget them."""
    report = ReconcileReport(
        gone=tuple(node.inherited.gone),
        failed=tuple(node.inherited.failures),
        pending=tuple(_pending(node)),
        operations=node.runner.operations - operations_before,
    )
    node.inherited.gone.clear()
    node.inherited.failures.clear()
    return report


def _prepare_encrypted(node: Reconciler, networks: list[OverlayNetwork]) -> list[ReconcileFailure]:
    """Set up the IPsec namespace for encrypted networks, and return the failures.

    On failure their routers are removed, because nothing would renew their keys.
    """
    node.encryption.take_over()
    try:
        for network in networks:
            node.encryption.require_support(network)
        if networks:
            node.encryption.open()
    except SwarmError as error:
        for network in networks:
            node.kernel.remove_router(names.router_name(network.id))
        return [ReconcileFailure("network", network.id, str(error)) for network in networks]
    return []


def _load(
    node: Reconciler, overlay: OverlayNetwork, wanted: WantedState, failures: list[ReconcileFailure]
) -> None:
    """Register a network's wanted state, without looking at its router."""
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
    node.networks[overlay.id] = network
    node.inherited.routers.add(overlay.id)
    node.inherited.endpoints.update(network.endpoints)
    node.on_adoption_step()


def _compare_links(node: Reconciler, network_id: str, links: RouterLinks) -> list[LocalEndpoint]:
    """Forget and return the endpoints that a router lacks.

    The router is taken over at once if its links differ, or if the routing mesh is about to use it.
    """
    network = node.networks[network_id]
    ports = links.endpoint_ids
    is_complete = ports == network.endpoints.keys() and links.devices == set(
        network.requested.devices
    )
    missing = [endpoint for endpoint in network.endpoints.values() if endpoint.id not in ports]
    for endpoint in missing:
        network.remove_endpoint(endpoint.id)
        node.inherited.endpoints.discard(endpoint.id)
    if network.requested.ingress or not is_complete:
        node.take_over(network_id)
    node.on_adoption_step()
    return missing


def _adopt_outbound_access(node: Reconciler, failures: list[ReconcileFailure]) -> None:
    for network in node.networks.values():
        for endpoint in filter(network.needs_outbound_access, network.endpoints.values()):
            with _recording(failures, "endpoint", endpoint.id):
                node.outbound.add(endpoint)
    reasons = node.outbound.repair_host_ends().failures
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
