"""Accepts VXLAN packets only from members of the cluster.

VXLAN has no authentication, so anyone who reaches the port could inject frames into unencrypted
networks. An nftables set lists the accepted senders, and stays in effect while the agent is down.

The set holds the tunnel addresses of all remote endpoints and the gossip addresses of all members.
The latter are needed because a new member's first packet may arrive before its endpoint records.
It also holds the proven second addresses of peers (:mod:`agent.member.second_addresses`).
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import starmap

from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import DataplaneSettings, OverlayNetwork
from agent.dataplane.names import TUNNEL_TABLE, router_name
from agent.dataplane.plan import tunnel_rules
from agent.dataplane.plan.objects import (
    TUNNEL,
    KernelObject,
    Key,
    PlannedTable,
    Put,
    ScopeState,
    SetElement,
    keyed,
)
from agent.dataplane.plan.probe_packet import PROBE_VNI
from agent.dataplane.plan.wanted import WantedNetworks
from swarm.errors import HostError, SwarmError
from swarm.reports.problems import status_message
from swarm.util.ip import IPAddress


class Senders:
    """The addresses that this node accepts VXLAN packets from.

    Attributes:
        problem: why the last check could not restore the rules.
        second_addresses: by tunnel address. It is replaced as a whole, so any thread may read it.
    """

    def __init__(
        self, settings: DataplaneSettings, runner: PlanRunner, networks: WantedNetworks
    ) -> None:
        self._networks = networks
        self.problem = ""
        self.second_addresses: Mapping[IPAddress, IPAddress] = {}
        self._settings = settings
        self._runner = runner
        self._members: frozenset[IPAddress] = frozenset()
        # The previous agent's senders. They stay until gossip knows all members again.
        self._inherited: frozenset[IPAddress] | None = None
        self._state: dict[Key, KernelObject] = {}
        self._vnis: dict[str, frozenset[int]] = {}  # By router, while it may have devices.
        self._foreign: frozenset[tunnel_rules.ForeignTunnel] = frozenset()

    def set_members(self, addresses: Iterable[IPAddress], *, complete: bool) -> None:
        """Accept packets from these cluster members, and from the nodes of remote endpoints.

        ``complete`` means that no member is missing, so all other senders can be rejected. Until
        then, a restarted agent also accepts the senders that its predecessor accepted.
        """
        before = self._members
        members = frozenset(addresses)
        was_complete = self._inherited == frozenset()
        if complete:
            self._inherited = frozenset()
        self._members = members if complete else before | members
        if was_complete and self._networks:
            self.accept(members - before)  # comparing 5000 members with the kernel is slow
        elif not was_complete and (self._networks or not self._runner.kernel.routers()):
            self.check()  # routers without networks have not been taken over yet

    def check(self) -> CheckResult:
        """Compare the rules with what the networks need, and repair them."""
        result = self.repair(self._networks.vteps()) if self._networks else self.remove()
        text = result.problem(f"cannot restore the nftables table {TUNNEL_TABLE} ({{}})")
        self.problem = status_message(text, "check the host's firewall") if text else ""
        return result

    def set_second_address(self, vtep: IPAddress, second: IPAddress | None) -> None:
        """Accept a peer's packets from a second address, or with None, stop that.

        Raises:
            HostError: the kernel refused.
        """
        if not self._runner.kernel.can_rewrite_headers():
            raise HostError("this kernel forbids the rewriting that a second address needs")
        others = self.second_addresses.items()
        wanted = {peer: ip for peer, ip in others if peer != vtep and ip != second}
        if second is not None:
            wanted[vtep] = second
        if self._networks:
            self.second_addresses = wanted
            self._restore(self._networks.vteps())

    def accept(self, vteps: Collection[IPAddress]) -> None:
        """Accept packets from additional nodes. Call this before sending anything to them."""
        if any(second in vteps for second in self.second_addresses.values()):
            self._restore({*self._networks.vteps(), *vteps})
        missing = {
            key: item for key, item in self._elements(vteps).items() if key not in self._state
        }
        if not missing:
            return
        try:
            self._runner.apply(TUNNEL, missing, {})
            self._state |= missing
        except SwarmError:  # Another program has removed the table.
            self._restore(_addresses(self._state | missing))

    def protect(self, network: OverlayNetwork) -> None:
        """Start filtering a network's packets, before its devices exist, or raise HostError."""
        router = router_name(network.id)
        self._vnis[router] = network.vnis.union(self._vnis.get(router, ()))
        self._update_rules()

    def settle(self, network_id: str) -> None:
        """Forget the VNIs of a network's former subnets, now that their devices are gone."""
        if network := self._networks.get(network_id):
            self._vnis[network.router] = network.requested.vnis

    def take_over(self, networks: Iterable[OverlayNetwork], vteps: Iterable[IPAddress]) -> None:
        """Replace the set of networks whose packets are filtered."""
        self._vnis = {router_name(network.id): network.vnis for network in networks}
        self.repair(vteps)

    def reduce(self) -> None:
        """Stop filtering the VNIs of removed routers, so that other programs can use them."""
        if not self._networks:
            self.remove()
            return
        routers = {*self._runner.kernel.routers(), *map(router_name, self._networks)}
        self._vnis = {router: vnis for router, vnis in self._vnis.items() if router in routers}
        self._update_rules()

    def follow_host(self) -> None:
        """Adapt the rules to the host's own tunnels."""
        self._foreign = self._runner.kernel.foreign_tunnels()
        self._change_rules()

    def _table(self) -> PlannedTable:
        probes = {PROBE_VNI} - {tunnel.vni for tunnel in self._foreign}
        port = self._settings.port
        version = self._settings.vtep.version
        vnis = probes.union(*self._vnis.values())
        return tunnel_rules.table(
            port, version, vnis, self._foreign, has_second_addresses=bool(self.second_addresses)
        )

    def _update_rules(self) -> None:
        if not self._change_rules():
            self._restore(_addresses(self._state))

    def _change_rules(self) -> bool:
        """Update the table in place to keep its counters, and return whether that succeeded."""
        table = self._table()
        old = self._state.get(table.key)
        if not isinstance(old, PlannedTable):
            return False
        if old != table:
            try:
                self._runner.execute(TUNNEL, [Put(replace(table, previous=old.definition))])
            except SwarmError:  # Another program has removed the table.
                return False
            self._state[table.key] = table
        return True

    def _restore(self, vteps: Iterable[IPAddress]) -> None:
        if failures := self.repair(vteps).failures:
            raise HostError(
                f"this node cannot reject VXLAN packets from unknown hosts: {failures[0]}"
            )

    def repair(self, vteps: Iterable[IPAddress]) -> CheckResult:
        """Restore the tunnel table, accepting the cluster's members and ``vteps`` as senders."""
        if self._inherited is None:
            previous = self._runner.kernel.observe(TUNNEL, {})
            self._inherited = frozenset(_addresses(previous))
            self.second_addresses = _second_addresses(previous)
        vteps = set(vteps)
        senders = self._inherited.union(self._members, vteps)
        # A second address ends with its peer, and when it becomes a tunnel address itself.
        self.second_addresses = {
            vtep: second
            for vtep, second in self.second_addresses.items()
            if vtep in senders and second not in vteps
        }
        self.follow_host()
        table = self._table()
        observed = self._runner.kernel.observe(TUNNEL, keyed([table]))
        before = self._state
        self._state = keyed([table]) | self._elements(senders.union(self.second_addresses.values()))
        self._state |= keyed(starmap(tunnel_rules.second_address, self.second_addresses.items()))
        outdated = (before.keys() & observed.keys()) - self._state.keys()  # nodes that have left
        result = self._runner.repair(TUNNEL, self._state, observed)
        if result.failures:
            del self._state[table.key]  # This keeps networks from relying on the table.
        return result + CheckResult(drift=-len(outdated))

    def remove(self) -> CheckResult:
        """Remove the tunnel table, which a node without networks does not need."""
        self._state = {}
        self._vnis = {}
        self.second_addresses = {}
        self._inherited = frozenset()
        return self._runner.repair(TUNNEL, {}, self._runner.kernel.observe(TUNNEL, {}))

    def _elements(self, addresses: Iterable[IPAddress]) -> dict[Key, KernelObject]:
        """Return the set elements for these senders, leaving out this node's own address."""
        own = self._settings.vtep
        return keyed(
            tunnel_rules.accepted_sender(ip)
            for ip in addresses
            if ip.version == own.version and ip != own
        )


def _addresses(state: ScopeState) -> set[IPAddress]:
    """Return the accepted senders, without the second addresses."""
    values = (item.value for item in state.values() if isinstance(item, SetElement))
    return set(map(ipaddress.ip_address, values)).difference(_second_addresses(state).values())


def _second_addresses(state: ScopeState) -> dict[IPAddress, IPAddress]:
    return {
        ipaddress.ip_address(item.data): ipaddress.ip_address(item.value)
        for item in state.values()
        if isinstance(item, SetElement) and item.set == tunnel_rules.SECOND_ADDRESSES
    }
