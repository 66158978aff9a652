"""RPCs that change networks' subnets and policies, and stream attachable networks to nodes."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from manager.cluster.network_spec import canonical_subnet, is_local
from manager.cluster.policy import set_policy
from manager.cluster.requirements import require_features
from manager.cluster.subnets import add_subnets, address_pools
from manager.rpc.access import Caller
from manager.rpc.network_confirmations import NetworkConfirmations
from manager.rpc.requests import StoreClient, required
from manager.store import Commit, TableId, Transaction, View, name_of, parse_subnet
from swarm.api import codec
from swarm.api.overswarm.v1 import networks_pb2 as pb
from swarm.docker.address_pools import merged
from swarm.errors import StaleError
from swarm.model import IPAMConfig, IPAMFamily, Network

_MAX_COUNT: Final = (1 << 64) - 1


class Networks:
    """The network calls that SwarmKit lacks (``overswarm.v1.Networks``)."""

    def __init__(self, client: StoreClient, confirmations: NetworkConfirmations) -> None:
        self._client = client
        self._confirmations = confirmations

    async def AddSubnets(
        self, request: pb.AddSubnetsRequest, caller: Caller
    ) -> pb.AddSubnetsResponse:
        network_id = required(request.network_id, "network ID")
        subnets = tuple(
            canonical_subnet(codec.decode(IPAMConfig, subnet)) for subnet in request.subnets
        )
        view = await self._client.write(
            caller, lambda tx: add_subnets(tx, tx.networks.require(network_id), subnets)
        )
        return pb.AddSubnetsResponse(network=codec.encode(view.networks.require(network_id)))

    async def SetPolicy(self, request: pb.SetPolicyRequest, caller: Caller) -> pb.SetPolicyResponse:
        network_id = required(request.network_id, "network ID")

        def change(tx: Transaction) -> None:
            network = set_policy(tx, network_id, request.mode, dict(request.targets))
            require_features(tx, network.spec)

        view = await self._client.write(caller, change)
        return pb.SetPolicyResponse(network=codec.encode(view.networks.require(network_id)))

    async def GetAddressUsage(
        self, request: pb.GetAddressUsageRequest, caller: Caller
    ) -> pb.GetAddressUsageResponse:
        view = await self._client.read()
        network = view.networks.require(required(request.network_id, "network ID"))
        response = pb.GetAddressUsageResponse()
        for pool in view.pools(network.id):
            response.subnets.add(
                subnet=str(pool.subnet),
                in_use=len(pool.holders),
                available=min(pool.size - pool.used, _MAX_COUNT),
            )
        return response

    async def AwaitNetwork(
        self, request: pb.AwaitNetworkRequest, caller: Caller
    ) -> pb.AwaitNetworkResponse:
        view = await self._client.read()
        network = view.networks.require(required(request.network_id, "network ID"))
        response = pb.AwaitNetworkResponse()
        if network.spec.attachable and network.ipam is not None:
            for node_id in await self._confirmations.wait(network.meta.version.index):
                node = self._client.store.view.nodes.get(node_id)
                if node is not None:
                    response.late_nodes.append(name_of(node) or node_id)
        return response


class AttachableNetworks:
    """Streams the attachable networks to nodes (``overswarm.v1.AttachableNetworks``)."""

    def __init__(self, client: StoreClient, confirmations: NetworkConfirmations) -> None:
        self._client = client
        self._confirmations = confirmations

    async def WatchNetworks(
        self, request: pb.WatchNetworksRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchNetworksResponse]:
        with contextlib.ExitStack() as stack:
            if request.confirms:
                stack.enter_context(self._confirmations.expect(caller.node_id))
            view = await self._client.read()
            sent: tuple[list[Network], Sequence[str]] | None = None
            while True:
                watch = self._client.store.watch(TableId.NETWORK)
                networks = attachable(view)
                subnets = _subnets(view) if request.wants_subnets else ()
                if (networks, subnets) != sent:
                    yield pb.WatchNetworksResponse(
                        networks=map(codec.encode, networks),
                        subnets=subnets,
                        pools=_pools(view) if request.wants_subnets else (),
                    )
                    sent = networks, subnets
                try:
                    async for commit in watch:
                        if request.wants_subnets or _changes_attachable(commit):
                            break
                except StaleError:
                    pass  # The watch fell behind. The comparison above detects any change.
                view = self._client.store.view

    async def ConfirmNetworks(
        self, request: pb.ConfirmNetworksRequest, caller: Caller
    ) -> pb.ConfirmNetworksResponse:
        self._confirmations.confirm(caller.node_id, request.version)
        return pb.ConfirmNetworksResponse()


def attachable(view: View) -> list[Network]:
    """Return the networks that standalone containers may attach to, sorted by ID."""
    return [network for network in view.networks.attachable() if network.ipam is not None]


def _subnets(view: View) -> Sequence[str]:
    """Return the subnets of all overlay networks, with adjacent ones merged."""
    allocated = (network.ipam for network in view.networks if not is_local(network.spec))
    return _merge(frozenset(config.subnet for ipam in allocated if ipam for config in ipam.configs))


@functools.lru_cache(maxsize=1)
def _merge(subnets: frozenset[str]) -> Sequence[str]:
    """Merge adjacent subnets. The result is cached, because each node's stream needs it."""
    return tuple(map(str, merged([parse_subnet(subnet) for subnet in subnets if subnet])))


def _pools(view: View) -> list[str]:
    families = (IPAMFamily.IPV4, IPAMFamily.IPV6)
    return [str(pool) for family in families for pool in address_pools(view, family)[0]]


def _changes_attachable(commit: Commit) -> bool:
    for change in commit.changes:
        for item in (change.old, change.new):
            if isinstance(item, Network) and item.spec.attachable:
                return True
    return False
