"""Tells the network's policy which container has which address."""

from __future__ import annotations

from collections.abc import Mapping

from agent.dataplane.names import outbound_name
from agent.gossip.records import Owner
from agent.networks.attachment import Attachment
from agent.networks.network import LocalNetwork
from agent.networks.records import owner_of
from agent.policy import Member, Policies
from swarm.facts import PolicyFacts
from swarm.ip import IPAddress
from swarm.policy import OUTBOUND


def explain(
    policies: Policies, network: LocalNetwork, attachment: Attachment, address: IPAddress, port: int
) -> PolicyFacts | None:
    """Return what the policy says about a connection from a local endpoint; None if no policy applies."""
    if network.overlay.subnet_of(address) is None and not any(
        address in prefix for prefix in network.routes.current
    ):
        return policies.explain_outbound(outbound_name(attachment.endpoint_id), address, port)
    source = next((ip for ip in attachment.ips if ip.version == address.version), attachment.ips[0])
    return policies.explain(network.id, source, address, port)


class NetworkMembers:
    """The :class:`agent.policy.Members` of a network.

    A remote address belongs to the record that its route follows, and a floating address to its holder.
    """

    def __init__(self, network: LocalNetwork) -> None:
        self._network = network
        self._attachments: dict[str, Attachment] = {}  # at the last call
        self._local: dict[IPAddress, Member] = {}
        self._holders: dict[IPAddress, IPAddress] = {}

    def changes(self, *, everything: bool) -> Mapping[IPAddress, Member | None]:
        remote = self._network.remote
        addresses = remote.touched | self._update_local() | self._update_holders()
        remote.touched.clear()
        if everything:
            addresses.update(self._local, (endpoint.ip for endpoint in remote))
        return {address: self._member(address) for address in addresses}

    def skip(self) -> None:
        self._network.remote.touched.clear()

    def outbound(self) -> Mapping[str, tuple[Owner, str]]:
        return {
            outbound_name(attachment.endpoint_id): (owner_of(attachment), labels[OUTBOUND])
            for attachment in self._network.attachments.values()
            if (labels := attachment.labels) and OUTBOUND in labels
        }

    def _update_local(self) -> set[IPAddress]:
        """Follow the endpoints on this node; return the addresses of those that have changed."""
        old, new = self._attachments, dict(self._network.attachments)
        self._attachments = new
        changed = {ip for key, each in old.items() if new.get(key) is not each for ip in each.ips}
        for address in changed:
            self._local.pop(address, None)
        for key, attachment in new.items():
            if old.get(key) is not attachment:
                pending = attachment.labels is None
                member = Member(owner=owner_of(attachment), local=True, pending=pending)
                self._local |= dict.fromkeys(attachment.ips, member)
                changed.update(attachment.ips)
        return changed

    def _update_holders(self) -> set[IPAddress]:
        """Follow the floating addresses; return all of them, because their holders may have changed too."""
        old, network = self._holders, self._network
        self._holders = {
            prefix.network_address: holder
            for prefix, holder in network.routes.current.items()
            if prefix.num_addresses == 1 and network.overlay.subnet_of(prefix.network_address)
        }
        return old.keys() | self._holders.keys()

    def _member(self, address: IPAddress) -> Member | None:
        address = self._holders.get(address, address)
        record = self._network.remote.record(address)
        return self._local.get(address) if record is None else Member(owner=record.owner)
