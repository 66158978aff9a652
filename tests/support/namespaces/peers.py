"""Changes of a reconciler's remote endpoints, as tests like to write them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from agent.dataplane.model import ReconcileFailure, RemoteEndpoint
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.remote import change_remote_endpoints
from swarm.errors import HostError
from swarm.util.ip import IPAddress


def put_peer(reconciler: Reconciler, peer: RemoteEndpoint) -> None:
    _require(change_remote_endpoints(reconciler, peer.network_id, {peer.ip: peer}))


def remove_peer(reconciler: Reconciler, network_id: str, ip: IPAddress) -> None:
    _require(change_remote_endpoints(reconciler, network_id, {ip: None}))


def set_peers(
    reconciler: Reconciler, network_id: str, peers: Iterable[RemoteEndpoint]
) -> tuple[ReconcileFailure, ...]:
    """Replace all remote endpoints of a network."""
    gone = dict.fromkeys(reconciler.networks[network_id].remote)
    return change_remote_endpoints(reconciler, network_id, gone | {each.ip: each for each in peers})


def probed_peers(reconciler: Reconciler, network_id: str) -> dict[IPAddress, RemoteEndpoint]:
    """Return the changes that mark a network's remote endpoints as answering liveness probes."""
    remote = reconciler.networks[network_id].remote
    return {ip: replace(peer, answers_probes=True) for ip, peer in remote.items()}


def start_probing(node, network_id: str) -> None:
    """Make a test node send liveness probes to its peers on a network."""
    node.plane.change_remote_endpoints(network_id, node.in_worker(probed_peers, network_id))


def _require(failures: tuple[ReconcileFailure, ...]) -> None:
    if failures:
        raise HostError(failures[0].text)
