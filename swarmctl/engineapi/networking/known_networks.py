"""Finds out which networks belong to the swarm, also while the managers cannot answer.

Requests about the engine's own networks and containers need this too, and must work without a
quorum or a daemon. Source: dockerd ignores the cluster's errors in such requests.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import PREDEFINED_LABEL
from swarm.settings.policy import STACK_LABEL
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownNetworks:
    """The swarm's networks, as far as this node knows them.

    Attributes:
        from_managers: whether the managers have listed them. Otherwise, they are only those in use
            on this node.
        attachable: the attachable networks, used or not, if the managers have listed none.
        outage: why the daemon has not answered, or the managers if this node is one of them.
    """

    networks: list[objects_pb2.Network]
    attachable: Sequence[objects_pb2.Network] = ()
    from_managers: bool = False
    outage: RefusedError | None = None

    def is_unused(self, network_id: str) -> bool:
        """Return whether this is a worker that has an attachable network, but does not use it."""
        unused = {each.id for each in self.attachable} - {each.id for each in self.networks}
        return self.outage is None and network_id in unused


async def known_networks(
    call: Call, texts: Collection[str] = (), *, stack: str = "", is_required: bool = False
) -> KnownNetworks:
    """Return the swarm's networks. Outside a swarm, there are none.

    ``texts`` (names, IDs or ID prefixes) and ``stack`` are optimisation hints: networks that do not
    match them may be omitted.

    Raises:
        RefusedError: the managers do not answer, and ``is_required`` is set.
    """
    try:
        return await _ask_daemon(call, texts, stack, is_required=is_required)
    except RefusedError as error:
        if is_required or error.code < 500 or await call.needs_daemon():
            raise
        return KnownNetworks(networks=[], outage=error)


async def _ask_daemon(
    call: Call, texts: Collection[str], stack: str, *, is_required: bool
) -> KnownNetworks:
    node = await call.daemon.info()
    outage = None
    if node.manager:
        daemon = call.daemon if is_required else call.daemon.optional
        labels = {STACK_LABEL: stack} if stack else {}
        try:
            if texts:
                stored = await daemon.matching_networks(texts)
            else:
                stored = await daemon.networks.list(labels=labels)
        except RefusedError as error:
            if is_required or error.code < 500:
                raise
            outage = error
        else:
            return KnownNetworks(networks=_without_predefined(stored), from_managers=True)
    request = local_pb2.ListLocalNetworksRequest(without_statistics=True)
    answer = await call.daemon.local.ListLocalNetworks(request)
    in_use = _without_predefined(local.network for local in answer.networks)
    return KnownNetworks(networks=in_use, attachable=answer.attachable, outage=outage)


def _without_predefined(networks: Iterable[objects_pb2.Network]) -> list[objects_pb2.Network]:
    return [
        network for network in networks if PREDEFINED_LABEL not in network.spec.annotations.labels
    ]
