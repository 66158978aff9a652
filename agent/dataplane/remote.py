"""Routes the addresses of other nodes' endpoints through the tunnels."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Final

from agent.dataplane.host.encryption import peer_formats
from agent.dataplane.model import ReconcileFailure, RemoteEndpoint
from agent.dataplane.plan.wanted import WantedNetwork
from agent.dataplane.reconciler import Reconciler
from swarm.errors import HostError, SwarmError
from swarm.util.ip import IPAddress

MAX_REFUSED: Final = 16
"""Maximum number of remote endpoints that the kernel may reject in one change.

More than that indicates a problem with the host.
"""


def change_remote_endpoints(
    node: Reconciler, network_id: str, changes: Mapping[IPAddress, RemoteEndpoint | None]
) -> tuple[ReconcileFailure, ...]:
    """Add, replace or (with None) remove remote endpoints; return the invalid and refused ones.

    Raises:
        HostError: the kernel refuses more than :data:`MAX_REFUSED`.
    """
    node.take_over(network_id)
    network = node.networks[network_id]
    valid, invalid = network.validate_remote(filter(None, changes.values()))
    refused: list[ReconcileFailure] = []

    def bisect(put: list[RemoteEndpoint], remove: list[IPAddress]) -> None:
        """Apply the changes as one batch, bisecting it on failure to isolate the bad ones."""
        try:
            if put or remove:
                _change(node, network, put, remove)
        except HostError as error:
            if len(put) + len(remove) > 1:
                put_middle = (len(put) + 1) // 2
                remove_middle = len(remove) // 2
                bisect(put[:put_middle], remove[:remove_middle])
                bisect(put[put_middle:], remove[remove_middle:])
                return
            ip = put[0].ip if put else remove[0]
            refused.append(ReconcileFailure("peer", str(ip), str(error)))
            if len(refused) > MAX_REFUSED:
                raise HostError(refused[0].text) from error

    removed = [ip for ip, endpoint in changes.items() if endpoint is None and ip in network.remote]
    changed = [endpoint for endpoint in valid if network.remote.get(endpoint.ip) != endpoint]
    peer_changes = network.peers.changes
    bisect(changed, removed)
    if network.fabric.has_one_mtu and network.peers.changes != peer_changes:
        with contextlib.suppress(SwarmError):  # the next check retries, and reports the error
            node.follow_mtu(network_id)
    return (*invalid, *refused)


def _change(
    node: Reconciler, network: WantedNetwork, put: list[RemoteEndpoint], remove: list[IPAddress]
) -> None:
    affected = network.affected([*(endpoint.ip for endpoint in put), *remove], put)
    old = [network.remote[ip] for ip in affected if ip in network.remote]
    vteps = {endpoint.vtep for endpoint in (*old, *put)}
    before = network.remote_state(affected, vteps)
    encrypted = network.requested.encrypted
    announced = peer_formats(network, vteps=vteps) if encrypted else set()
    for ip in remove:
        network.remove_remote_endpoint(ip)
    for endpoint in put:
        network.add_remote_endpoint(endpoint)
    after = network.remote_state(affected, vteps)
    try:
        node.senders.accept({endpoint.vtep for endpoint in put})
        if encrypted and not peer_formats(network, vteps=vteps) <= announced:
            node.encryption.extend()
        node.runner.change(network.router, before, after)
    except SwarmError:
        for ip in affected:
            network.remove_remote_endpoint(ip)
        for endpoint in old:
            network.add_remote_endpoint(endpoint)
        raise
    finally:
        if encrypted and peer_formats(network, vteps=vteps) != announced:
            node.remove_unused_rules()
