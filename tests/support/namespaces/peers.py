"""Changes of a reconciler's remote endpoints, as tests like to write them."""

from __future__ import annotations

from collections.abc import Iterable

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


def _require(failures: tuple[ReconcileFailure, ...]) -> None:
    if failures:
        raise HostError(failures[0].text)
